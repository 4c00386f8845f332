"""The calls of one client that wait for the same lock. Only the first one claims the key, so a release costs one claim
for each client, however many waiters it has.

The queue only saves requests, and the claim alone decides who holds the lock. So it needs no mutex: if a thread joins a
queue while another one removes it, that waiter merely has a queue of its own.
"""

import contextlib
from dataclasses import dataclass, field

from ._shell import Shell, Signal
from ._watch import Watch


@dataclass(eq=False)
class _Queue:
    waiters: "list[Waiter]" = field(default_factory=list)
    watches: list[Watch] = field(default_factory=list)
    """At most one: that of the previous waiter, if it has got the lock. Whoever pops the watch must close it."""


class LockQueues:
    """The queues of a client. Each exists for as long as it has waiters."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._queues: dict[tuple[int, bytes], _Queue] = {}

    def waiter(self, key: bytes) -> "Waiter":
        # A signal handler must not wait for the call that it has interrupted.
        return Waiter(self._queues, (self._shell.lane(), key), Signal(self._shell))


class Waiter:
    """A call that waits for a lock. It must `leave`, however it ends."""

    def __init__(self, queues: dict[tuple[int, bytes], _Queue], name: tuple[int, bytes], changed: Signal) -> None:
        self._queues, self._name, self._changed = queues, name, changed
        self._queue = _Queue()

    def join(self) -> None:
        self._queue = self._queues.setdefault(self._name, self._queue)
        self._queue.waiters.append(self)

    def is_first(self) -> bool:
        return self._queue.waiters[0] is self

    async def wait(self, timeout: float) -> None:
        """Returns when each earlier waiter has got the lock or has given up, or after the timeout."""
        await self._changed.wait(self.is_first, timeout)

    def take_watch(self) -> Watch | None:
        try:
            return self._queue.watches.pop()
        except IndexError:
            return None

    def pass_on(self, watch: Watch | None) -> None:
        if watch:
            self._queue.watches.append(watch)

    def leave(self) -> None:
        with contextlib.suppress(ValueError):
            self._queue.waiters.remove(self)
        if first := self._queue.waiters[:1]:
            first[0]._changed.notify()
            return
        if self._queues.get(self._name) is self._queue:
            self._queues.pop(self._name, None)
        if watch := self.take_watch():
            watch.close()
