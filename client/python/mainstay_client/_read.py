"""Entries and scans. All entries of a scan are from one position in the log, also across a failover."""

import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime

from ._call import Attempt, Caller, Stream, Turns
from ._errors import Error, NeverRetry, can_retry
from ._node import GET, SCAN
from ._values import Bytes, from_unix_us, prefix_end, to_bytes, to_integer
from ._wire import MESSAGE_BYTES_MAX
from ._write import Sessions
from .generated.mainstay.v1 import kv_pb2 as kv


@dataclass(frozen=True, slots=True)
class Entry:
    """A key and its value."""

    key: bytes
    value: bytes
    """Empty in a scan with `keys_only`."""
    version: int
    """LSN of the write that set the value."""
    expires_at: datetime | None
    """When the key expires, by the clock of the cluster."""


# Other clients can set an expiry that is too late for a `datetime`. This is the end of the year 9999.
_EXPIRY_US_MAX = 253_402_300_799_000_000


def to_entry(found: kv.KeyValue) -> Entry:
    expires_at = from_unix_us(min(found.expiry_us, _EXPIRY_US_MAX)) if found.expiry_us else None
    return Entry(found.key, found.value, found.version, expires_at)


def get_request(keys: Iterable[Bytes]) -> kv.GetRequest:
    if isinstance(keys, Bytes):
        raise TypeError("expected a list of keys, not one key")
    request = kv.GetRequest(keys=[to_bytes(key, "key") for key in keys])
    if request.ByteSize() >= MESSAGE_BYTES_MAX - 2:
        raise NeverRetry(f"the keys have more than {MESSAGE_BYTES_MAX} bytes; read fewer at once", "LIMIT")
    return request


def scan_request(
    prefix: Bytes,
    start: Bytes | None,
    end: Bytes | None,
    after: Bytes | None,
    limit: int | None,
    reverse: bool,
    keys_only: bool,
) -> kv.ScanRequest:
    first = to_bytes(prefix, "prefix")
    request = kv.ScanRequest(
        start=max(first, b"" if start is None else to_bytes(start, "start")),
        end=min(filter(None, [prefix_end(first), None if end is None else to_bytes(end, "end")]), default=b""),
        limit=0 if limit is None else to_integer(limit, "limit", 1),
        reverse=reverse,
        keys_only=keys_only,
    )
    if after is not None:
        continue_after(request, to_bytes(after, "key in after"))
    return request


def continue_after(request: kv.ScanRequest, key: bytes) -> None:
    """Reduces a range to the keys that follow `key` in the order of the scan."""
    if not request.reverse:
        request.start = max(request.start, key + b"\0")
    elif key:
        request.end = min(request.end or key, key)
    else:
        # An empty end would mean all keys.
        request.start = request.end = request.start + b"\0"


async def open_scan(attempt: Attempt, wanted: kv.ScanRequest) -> tuple[Stream[kv.ScanPage], kv.ScanPage]:
    request = kv.ScanRequest()
    request.CopyFrom(wanted)
    if attempt.primary.is_relay:
        # A relay forwards no streams. It reads its own data, as of an LSN that the primary has confirmed.
        position = kv.GetRequest(at_lsn=request.at_lsn, settled=True)
        request.at_lsn = (await attempt.send(GET, position)).lsn
        request.consistency, request.settled = kv.CONSISTENCY_STALE, False
    return await attempt.open(SCAN, request)


class Scan:
    """The entries of a scan, which arrive in pages."""

    def __init__(self, caller: Caller, sessions: Sessions, request: kv.ScanRequest, timeout: float) -> None:
        self.lsn: int | None = None
        self._caller = caller
        self._sessions = sessions
        self._timeout = timeout
        # Always the request for the entries that have not arrived yet.
        self._request = request
        self._stream: Stream[kv.ScanPage] | None = None
        self._page: Iterator[kv.KeyValue] = iter(())
        self._is_complete = False
        self._turns = Turns(caller.shell)

    async def start(self) -> None:
        """Fetches the first page, unless that has happened."""
        await self._turns.run(self._start)

    async def _start(self) -> None:
        if self.lsn is None and not self._is_complete:
            with self._sessions.settling() as self._request.settled:
                await self._next_page()

    def take(self) -> Entry | None:
        """Returns the next entry if it has arrived."""
        found = next(self._page, None)
        return None if found is None else to_entry(found)

    async def next(self) -> Entry | None:
        """Returns the next entry, or `None` at the end."""
        return await self._turns.run(self._next)

    async def _next(self) -> Entry | None:
        await self._start()
        while (entry := self.take()) is None and not self._is_complete:
            await self._next_page()
        return entry

    async def _next_page(self) -> None:
        deadline = time.monotonic() + self._timeout
        page = None
        if self._stream is not None:
            try:
                page = await self._stream.next(deadline)
            except Error as error:
                self._stream = None
                # With `LIMIT`, the node has ended the stream because the program was slow to read it.
                if not (can_retry(error) or error.code == "LIMIT") or time.monotonic() >= deadline:
                    raise
        if self._stream is None:
            self._stream, page = await self._caller.at_primary(deadline, lambda at: open_scan(at, self._request))
        if page is None:
            self._is_complete = True
            return
        request = self._request
        self.lsn = request.at_lsn = page.lsn
        request.settled = False
        self._page = iter(page.entries)
        if not page.entries:
            self._is_complete = True
            return
        continue_after(request, page.entries[-1].key)
        # In a request, a limit of 0 would mean all keys.
        self._is_complete = request.limit == len(page.entries)
        request.limit = max(request.limit - len(page.entries), 0)
