"""Watches: committed changes in the order of the log, each once, also across a failover.

If a stream breaks, the client opens a new one after the last LSN that it has received. It also returns the last
`history`, so that the node can refuse if those LSNs name other writes by now.
"""

import math
import time
from dataclasses import dataclass
from datetime import datetime, timedelta

from ._call import PAUSE_MIN, Caller, Stream, Turns
from ._errors import Error, NeverRetry, can_retry
from ._node import WATCH
from ._shell import Task
from ._values import Seconds, from_unix_us, to_wait
from .generated.mainstay.v1 import kv_pb2 as kv


@dataclass(frozen=True, slots=True)
class Put:
    """A key was set, or incremented."""

    key: bytes
    value: bytes
    ttl: timedelta | None
    """The time from the commit until the key expires."""


@dataclass(frozen=True, slots=True)
class Delete:
    """A key was deleted."""

    key: bytes


@dataclass(frozen=True, slots=True)
class DeleteRange:
    """The keys from `start` up to, but not including, `end` were deleted. An empty `end` means all later keys."""

    start: bytes
    end: bytes


Operation = Put | Delete | DeleteRange


@dataclass(frozen=True, slots=True)
class Change:
    """The operations of one write on the watched keys."""

    lsn: int
    epoch: int
    commit_time: datetime
    operations: tuple[Operation, ...]


class Watch:
    """The changes of a watch."""

    def __init__(self, caller: Caller, request: kv.WatchRequest, timeout: float) -> None:
        self.is_closed = False
        self.timeout = timeout
        self._caller = caller
        # Always the request for the changes that were not returned yet.
        self._request = request
        self._stream: Stream[kv.WatchEvent] | None = None
        # A change that was not returned yet.
        self._event: kv.WatchEvent | None = None
        # The task that continues to wait after a poll has timed out, and its error.
        self._fetching: Task | None = None
        self._error: Error | None = None
        self._has_reported_end = False
        self._turns = Turns(caller.shell)

    @property
    def lsn(self) -> int | None:
        return self._request.from_lsn - 1 if self._request.from_lsn else None

    def close(self) -> None:
        self.is_closed = True
        stream, self._stream = self._stream, None
        if stream:
            stream.close()

    async def start(self) -> None:
        """Connects, so that the watch has every write that the program makes next."""

        async def start() -> None:
            if self._stream is None and self._fetching is None and not self._is_complete():
                await self._connect()

        if self._stream is None:
            await self._turns.run(start)

    async def poll(self, timeout: Seconds) -> Change | None:
        deadline = time.monotonic() + to_wait(timeout)
        if self._has_reported_end:
            # Otherwise, a loop that ignores `closed` would spin.
            raise NeverRetry("the watch has ended; stop polling when its `closed` is true", "CLOSED")
        change = await self.next(deadline)
        self._has_reported_end = change is None and self.is_closed
        return change

    async def next(self, deadline: float = math.inf) -> Change | None:
        """Returns the next change, or `None` at the deadline or at the end."""
        return await self._turns.run(lambda: self._next(deadline), deadline)

    async def _next(self, deadline: float) -> Change | None:
        while not self._is_complete():
            if self._fetching is None and (event := self._event):
                change, self._event = _to_change(event), None
                self._advance(event)
                return change
            if self._fetching is None and deadline == math.inf:
                await self._fetch()
            elif not await self._fetch_until(deadline):
                return None
        self.close()
        return None

    async def _fetch_until(self, deadline: float) -> bool:
        """Keeps the stream at the deadline. Connecting again could take longer than each poll has."""

        async def fetch() -> None:
            try:
                await self._fetch()
            except Error as error:
                self._error = error

        task = self._fetching = self._fetching or self._caller.shell.spawn("watch", object(), fetch)
        try:
            if not await task.join(deadline - time.monotonic()):
                return False
        except BaseException:
            task.cancel()
            raise
        error, self._error, self._fetching = self._error, None, None
        if error:
            raise error
        return True

    async def _fetch(self) -> None:
        """Waits until there is a change, or the watch has ended."""
        while not self._is_complete():
            if (stream := self._stream) is None:
                await self._connect()
            elif (event := await self._receive(stream)) is None:
                await self._caller.shell.sleep(PAUSE_MIN)
            elif event.operations:
                self._event = event
                return
            else:
                # An event without operations only reports progress.
                self._advance(event)

    def _is_complete(self) -> bool:
        return self.is_closed or 0 < self._request.to_lsn < self._request.from_lsn

    async def _receive(self, stream: Stream[kv.WatchEvent]) -> kv.WatchEvent | None:
        try:
            event = await stream.next(math.inf)
        except Error as error:
            self._stream = None
            if not can_retry(error) and not self.is_closed:
                raise
            return None
        if event is None:
            self._stream = None
            if self._request.to_lsn and not self.is_closed:
                self._request.from_lsn = self._request.to_lsn + 1
        return event

    def _advance(self, event: kv.WatchEvent) -> None:
        self._request.from_lsn = event.lsn + 1
        self._request.history = event.history or self._request.history

    async def _connect(self) -> None:
        try:
            self._stream, start = await self._caller.at_primary(
                time.monotonic() + self.timeout,
                lambda attempt: attempt.open(WATCH, self._request),
                is_canceled=lambda: self.is_closed,
            )
        except Error:
            if self.is_closed:
                return
            raise
        # The first event has no operations. It reports the LSN before the start.
        self._advance(start)
        if self.is_closed:
            self.close()


def _to_change(event: kv.WatchEvent) -> Change:
    return Change(event.lsn, event.epoch, from_unix_us(event.commit_ts_us), tuple(map(_to_operation, event.operations)))


def _to_operation(operation: kv.Operation) -> Operation:
    if operation.HasField("delete"):
        return Delete(operation.delete.key)
    if operation.HasField("delete_range"):
        return DeleteRange(operation.delete_range.start, operation.delete_range.end)
    put = operation.put
    return Put(put.key, put.value, timedelta(milliseconds=put.ttl_ms) if put.ttl_ms else None)
