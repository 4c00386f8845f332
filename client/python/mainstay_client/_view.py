"""The reads of a transaction. The first one fixes the timeline and the LSN of all others, and of the commit."""

import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass

from ._call import CALL_TIME_MIN, Attempt, Caller
from ._conflicts import Conflicts
from ._errors import NeverRetry
from ._node import GET
from ._read import open_scan
from ._write import Sessions
from .generated.mainstay.v1 import kv_pb2 as kv

# Size from which a page takes no further entries.
_PAGE_BYTES = 1 << 20
_END_OF_TIME = (1 << 64) - 1


@dataclass(frozen=True, slots=True)
class Position:
    timeline: int
    lsn: int


@dataclass(frozen=True, slots=True)
class Page:
    entries: Sequence[kv.KeyValue]
    lsn: int
    is_last: bool
    """Whether the request has no further entries."""


class View:
    """The data that one run of a function reads."""

    def __init__(self, caller: Caller, sessions: Sessions, deadline: float, *, conflicts: Conflicts) -> None:
        self.caller = caller
        self.lost: NeverRetry | None = None
        """Why it can no longer be read."""
        self.is_finished = False
        self._sessions = sessions
        self._deadline = deadline
        self._conflicts = conflicts
        # `setdefault` fixes it in one operation.
        self._position: dict[None, Position] = {}

    @property
    def position(self) -> Position | None:
        return self._position.get(None)

    def check_running(self) -> None:
        if self.is_finished:
            raise RuntimeError("the function of this transaction has already returned")

    def check_time(self) -> None:
        """A request that times out would make the outcome of a commit unknown."""
        if self._deadline - time.monotonic() < CALL_TIME_MIN:
            raise self._conflicts.timed_out()

    async def get(self, request: kv.GetRequest) -> Page:
        async def get(attempt: Attempt) -> Page:
            # In mode `async`, a get waits only for the acknowledged writes of its keys, unless it names a time.
            request.at_time_us = 0 if request.at_lsn else _END_OF_TIME
            read = await attempt.send(GET, request)
            return Page(read.found, read.lsn, is_last=True)

        return await self._read(request, get)

    async def scan(self, request: kv.ScanRequest) -> Page:
        """Each page is a call of its own. So it continues after a failover, and holds nothing at the node."""

        async def scan(attempt: Attempt) -> Page:
            stream, first = await open_scan(attempt, request)
            entries, size = [*first.entries], first.ByteSize()
            while size < _PAGE_BYTES:
                if (part := await stream.next(attempt.deadline)) is None:
                    return Page(entries, first.lsn, is_last=len(entries) < request.limit)
                entries += part.entries
                size += part.ByteSize()
            return Page(entries, first.lsn, is_last=False)

        return await self._read(request, scan)

    async def _read(self, request: kv.GetRequest | kv.ScanRequest, call: Callable[[Attempt], Awaitable[Page]]) -> Page:
        self.check_running()
        self.check_time()
        if self.lost:
            raise self.lost
        known = self.position

        async def read(attempt: Attempt) -> tuple[Page, Position]:
            attempt.check_timeline(known.timeline if known else None)
            page = await call(attempt)
            return page, known or Position(attempt.timeline, page.lsn)

        try:
            with nullcontext(False) if known else self._sessions.settling() as is_unsettled:
                request.at_lsn = known.lsn if known else 0
                # After a conflict, wait for the writes that are being committed. Otherwise, a client that writes
                # without a pause always wins.
                request.settled = is_unsettled or (self._conflicts.count > 0 and not known)
                with self._conflicts.explaining():
                    page, position = await self.caller.at_primary(self._deadline, read)
        except NeverRetry as error:
            if error.code in ("HISTORY_GONE", "CLUSTER_CHANGED"):
                self.lost = error
            raise
        # Of concurrent first reads, the fastest one counts, and the others are repeated.
        return page if self._position.setdefault(None, position) == position else await self._read(request, call)
