"""Cancels calls that wait for a primary which another node has replaced.

A primary that is paused or cut off gives no error. Without this, its calls would wait until their timeout.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass

from ._errors import NeverRetry
from ._route import SILENCE, Primary, Route
from ._shell import Shell


@dataclass(eq=False, slots=True)
class Wait:
    """A call waits for an answer."""

    primary: Primary
    cancel: Callable[[], object]
    deadline: float
    begun: float


class Watchdog:
    """Has a task only while there are calls."""

    def __init__(self, shell: Shell, route: Route) -> None:
        self._shell = shell
        self._route = route
        self._waits: set[Wait] = set()
        self._was_used = False
        self._task_key = object()

    def add(self, wait: Wait) -> None:
        self._waits.add(wait)
        self._was_used = True
        self._start()

    def remove(self, wait: Wait) -> None:
        self._waits.discard(wait)

    def _start(self) -> None:
        try:
            self._shell.spawn("watchdog", self._task_key, self._run)
        except NeverRetry:
            # While the interpreter exits, a call still has its deadline.
            return

    async def _run(self) -> None:
        while self._waits or (self._was_used and not self._route.is_closed):
            self._was_used = False
            await self._route.until_closed(SILENCE)
            self._cancel_due(time.monotonic())
        # From now on, a call starts another task. One that came just before has relied on this one.
        self._task_key = object()
        if self._waits:
            self._start()

    def _cancel_due(self, now: float) -> None:
        waits = self._waits.copy()
        if any(now - wait.begun >= SILENCE for wait in waits):
            self._route.look_for_successor()
        for wait in waits:
            is_replaced = now - wait.begun >= SILENCE and self._route.is_replaced(wait.primary)
            if is_replaced or now >= wait.deadline or self._route.is_closed:
                self.remove(wait)
                wait.cancel()
