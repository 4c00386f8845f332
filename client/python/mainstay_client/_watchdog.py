"""Cancels calls that wait for a primary which another node has replaced.

A primary that is paused or cut off gives no error. Without this, its calls would wait until their timeout.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from ._route import SILENCE, Primary, Route


@dataclass(frozen=True, eq=False)
class Wait:
    """A thread waits for an answer."""

    primary: Primary
    cancel: Callable[[], object]
    deadline: float
    begun: float


class Watchdog:
    """Has a thread only while there are calls."""

    def __init__(self, route: Route) -> None:
        self._route = route
        self._lock = threading.Lock()
        self._waits: set[Wait] = set()
        self._is_running = self._was_used = False

    @contextmanager
    def watching(self, wait: Wait) -> Iterator[None]:
        try:
            with self._lock:
                self._waits.add(wait)
                self._was_used = True
                if not self._is_running:
                    threading.Thread(target=self._run, name="mainstay-watchdog", daemon=True).start()
                    self._is_running = True
            yield
        finally:
            with self._lock:
                self._waits.discard(wait)

    def _run(self) -> None:
        while True:
            time.sleep(SILENCE)
            with self._lock:
                if not self._waits and not self._was_used:
                    self._is_running = False
                    return
                waits, self._was_used = list(self._waits), False
            now = time.monotonic()
            for wait in waits:
                if now >= wait.deadline or (now - wait.begun >= SILENCE and self._route.is_replaced(wait.primary)):
                    wait.cancel()
