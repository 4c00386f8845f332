"""The writes of a transaction, and the scans that merge them with the stored keys."""

from collections import deque
from collections.abc import Iterator

from ._call import Turns
from ._read import Entry, continue_after, to_entry
from ._view import View
from .generated.mainstay.v1 import kv_pb2 as kv

# Many functions take only the first entry of a scan. So its pages start small, and grow.
_FIRST_PAGE_ENTRIES, _PAGE_GROWTH, _PAGE_ENTRIES_MAX = 16, 8, 8192


def _is_within(key: bytes, keys: kv.DeleteRange | kv.ScanRequest) -> bool:
    return keys.start <= key and (not keys.end or key < keys.end)


class Overlay:
    """The writes of one run of a function."""

    def __init__(self) -> None:
        # The last put of each key, or `None` for a delete. They are newer than the deleted ranges.
        self.keys: dict[bytes, kv.Put | None] = {}
        self.deleted_ranges: list[kv.DeleteRange] = []

    def add(self, operation: kv.Operation) -> None:
        if operation.HasField("put"):
            self.keys[operation.put.key] = operation.put
        elif operation.HasField("delete"):
            self.keys[operation.delete.key] = None
        else:
            self.keys = {key: put for key, put in self.keys.items() if not _is_within(key, operation.delete_range)}
            self.deleted_ranges.append(operation.delete_range)

    def decides(self, key: bytes) -> bool:
        """Whether the stored value of a key no longer matters."""
        return key in self.keys or any(_is_within(key, deleted) for deleted in self.deleted_ranges)

    def entry(self, key: bytes) -> Entry | None:
        put = self.keys.get(key)
        return None if put is None else Entry(key, put.value, 0, None)

    def copy_for(self, scan: kv.ScanRequest) -> "Overlay":
        copy = Overlay()
        copy.keys = {key: put for key, put in self.keys.copy().items() if _is_within(key, scan)}
        copy.deleted_ranges = self.deleted_ranges.copy()
        return copy

    def operations(self) -> Iterator[kv.Operation]:
        for deleted in self.deleted_ranges:
            yield kv.Operation(delete_range=deleted)
        for key, put in self.keys.items():
            yield kv.Operation(delete=kv.Delete(key=key)) if put is None else kv.Operation(put=put)


class Cursor:
    """A scan of a transaction. It sees the writes from before its start."""

    def __init__(self, view: View, overlay: Overlay, request: kv.ScanRequest) -> None:
        self.condition = kv.Condition(key=request.start, range=kv.ScannedRange(end=request.end))
        """The part that the function has read. Its LSN is 0 as long as there is none."""
        self._view = view
        self._overlay = overlay.copy_for(request)
        self._own_keys = deque(sorted(self._overlay.keys, reverse=request.reverse))
        self._start, self._end = request.start, request.end
        self._left: int | None = request.limit or None
        # Always the request for the next page.
        self._request = request
        request.limit = min(request.limit or _FIRST_PAGE_ENTRIES, _PAGE_ENTRIES_MAX)
        self._fetched: deque[kv.KeyValue] = deque()
        self._is_complete = False
        # The LSN of the stored keys, and how many of them the scan has passed.
        self._lsn = self._passed = 0
        self._turns = Turns(view.caller.shell)

    async def next(self) -> Entry | None:
        """Returns the next entry, or `None` at the end."""
        self._view.check_running()
        return await self._turns.run(self._next)

    async def _next(self) -> Entry | None:
        reverse = self._request.reverse
        while self._left != 0:
            if not self._fetched and not self._is_complete:
                await self._fetch()
            stored_key = self._fetched[0].key if self._fetched else None
            own_key = self._own_keys[0] if self._own_keys else None
            if not (keys := [key for key in (stored_key, own_key) if key is not None]):
                self._note_read(self._start, self._end)
                break
            key, entry = max(keys) if reverse else min(keys), None
            if key == own_key:
                self._own_keys.popleft()
            if key == stored_key:
                entry = to_entry(self._fetched.popleft())
                self._passed += 1
            if self._overlay.decides(key):
                entry = self._overlay.entry(key)
            if entry:
                self._left = self._left and self._left - 1
                self._note_read(*((key, self._end) if reverse else (self._start, key + b"\0")))
                return Entry(key, b"", entry.version, entry.expires_at) if self._request.keys_only else entry
        return None

    def _note_read(self, start: bytes, end: bytes) -> None:
        self.condition.key, scanned = start, self.condition.range
        scanned.end, scanned.lsn, scanned.keys = end, self._lsn, self._passed

    async def _fetch(self) -> None:
        page = await self._view.scan(self._request)
        self._fetched, self._lsn, self._is_complete = deque(page.entries), page.lsn, page.is_last
        if page.entries:
            continue_after(self._request, page.entries[-1].key)
        self._request.limit = min(self._request.limit * _PAGE_GROWTH, _PAGE_ENTRIES_MAX)
