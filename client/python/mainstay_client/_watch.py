"""Watches: committed changes in the order of the log, each once, also across a failover.

If a stream breaks, the client opens a new one after the last LSN that it has received. It also returns the last
`history`, so that the node can refuse if those LSNs name other writes by now.
"""

import math
import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta

from ._call import PAUSE_MIN, Caller, Stream
from ._errors import Error, can_retry
from ._values import from_unix_us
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


class Changes(Iterator[Change]):
    """The changes of a watch. Iterating waits for the next one, and can continue after `NotExecuted`."""

    def __init__(self, caller: Caller, request: kv.WatchRequest, timeout: float) -> None:
        self._caller = caller
        self._timeout = timeout
        # Always the request for the changes that were not returned yet.
        self._request = request
        self._stream: Stream[kv.WatchEvent] | None = None
        self._is_closed = False
        # Connect now, so that the watch has every write that the program makes next.
        if not self._is_complete():
            self._connect()

    @property
    def lsn(self) -> int:
        """All changes up to this position were returned. A later watch continues `after` it."""
        return self._request.from_lsn - 1

    def close(self) -> None:
        """Ends the watch. Another thread may call this to end a loop that waits for a change."""
        self._is_closed = True
        if stream := self._stream:
            stream.close()

    def __enter__(self) -> "Changes":
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __next__(self) -> Change:
        while not self._is_complete():
            if self._stream is None:
                self._connect()
            elif (event := self._receive(self._stream)) is not None:
                self._advance(event)
                # An event without operations only reports progress.
                if event.operations:
                    return _to_change(event)
        self.close()
        raise StopIteration

    def _is_complete(self) -> bool:
        return self._is_closed or 0 < self._request.to_lsn < self._request.from_lsn

    def _receive(self, stream: Stream[kv.WatchEvent]) -> kv.WatchEvent | None:
        try:
            event = stream.next(math.inf)
        except Error as error:
            self._stream = None
            if not can_retry(error) and not self._is_closed:
                raise
        else:
            if event is not None:
                return event
            self._stream = None
            if self._request.to_lsn and not self._is_closed:
                self._request.from_lsn = self._request.to_lsn + 1
        time.sleep(PAUSE_MIN)
        return None

    def _advance(self, event: kv.WatchEvent) -> None:
        self._request.from_lsn = event.lsn + 1
        self._request.history = event.history or self._request.history

    def _connect(self) -> None:
        try:
            self._stream, start = self._caller.at_primary(
                time.monotonic() + self._timeout,
                lambda attempt: attempt.open(attempt.connection.watch, self._request),
                is_canceled=lambda: self._is_closed,
            )
        except Error:
            if self._is_closed:
                return
            raise
        # The first event has no operations. It reports the LSN before the start.
        self._advance(start)


def _to_change(event: kv.WatchEvent) -> Change:
    return Change(event.lsn, event.epoch, from_unix_us(event.commit_ts_us), tuple(map(_to_operation, event.operations)))


def _to_operation(operation: kv.Operation) -> Operation:
    if operation.HasField("delete"):
        return Delete(operation.delete.key)
    if operation.HasField("delete_range"):
        return DeleteRange(operation.delete_range.start, operation.delete_range.end)
    put = operation.put
    return Put(put.key, put.value, timedelta(milliseconds=put.ttl_ms) if put.ttl_ms else None)
