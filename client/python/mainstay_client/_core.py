"""The calls of both clients. `Client` runs these coroutines on the caller's thread, and `AsyncClient` awaits them."""

import math
import time
from collections.abc import Iterable

from ._call import Caller
from ._lease import KeptLease, Leases, to_lease_ttl
from ._lock import Held, Locker
from ._lock_queue import LockQueues
from ._node import GET
from ._read import Entry, Scan, get_request, to_entry
from ._route import Route
from ._settings import Settings
from ._shell import Shell
from ._transaction import Runs
from ._values import WAIT_MAX, Bytes, Seconds, to_bytes, to_integer, to_seconds, to_timeout
from ._watch import Watch
from ._write import Ack, Sessions, Write, Written, execute
from .generated.mainstay.v1 import kv_pb2 as kv


class Core:
    """A client in one process, and on one event loop. A process must not share it with one that it forks."""

    def __init__(self, settings: Settings, shell: Shell, sessions: Sessions, *, is_closed: bool) -> None:
        self.route = Route(shell, settings.endpoints, settings.tls, settings.token)
        self.route.is_closed = is_closed
        self._timeout = settings.timeout
        self._sessions = sessions
        self._caller = Caller(shell, self.route)
        self._leases = Leases(self._caller, settings.timeout)
        self._lock_queues = LockQueues(shell)

    async def close(self) -> None:
        try:
            await self._leases.close()
        finally:
            await self.route.close()
        await self._caller.shell.finish()

    async def get_many(self, keys: Iterable[Bytes], at_lsn: int | None, timeout: Seconds | None) -> list[Entry]:
        request = get_request(keys)
        request.at_lsn = _to_lsn(at_lsn)
        with self._sessions.settling() as request.settled:
            read = await self._caller.at_primary(self._deadline(timeout), lambda attempt: attempt.send(GET, request))
        return [to_entry(found) for found in read.found]

    async def write(self, write: Write, ack: Ack, timeout: Seconds | None) -> Written:
        return await execute(self._caller, self._sessions, write, ack, self._deadline(timeout))

    def transaction(self, ack: Ack, timeout: Seconds | None) -> Runs:
        return Runs(self._caller, self._sessions, ack, self._deadline(timeout))

    def scan(self, request: kv.ScanRequest, at_lsn: int | None, timeout: Seconds | None) -> Scan:
        request.at_lsn = _to_lsn(at_lsn)
        return Scan(self._caller, self._sessions, request, to_timeout(timeout, self._timeout))

    def watch(self, prefix: Bytes, after: int | None, until: int | None, timeout: Seconds | None) -> Watch:
        request = kv.WatchRequest(
            prefix=to_bytes(prefix, "prefix"),
            from_lsn=0 if after is None else to_integer(after, "after") + 1,
            to_lsn=0 if until is None else to_integer(until, "until", 1),
        )
        return Watch(self._caller, request, to_timeout(timeout, self._timeout))

    async def lease(self, ttl: Seconds, timeout: Seconds | None) -> KeptLease:
        return await self._leases.grant(to_lease_ttl(ttl), self._deadline(timeout))

    async def lock(self, key: Bytes, ttl: Seconds, timeout: Seconds | None) -> Held:
        seconds = math.inf if timeout is None else to_seconds(timeout, "timeout", WAIT_MAX)
        return await self._locker(key, ttl, time.monotonic() + seconds).lock(self._lock_queues)

    async def try_lock(self, key: Bytes, ttl: Seconds, timeout: Seconds | None) -> Held | None:
        return await self._locker(key, ttl, self._deadline(timeout)).try_lock()

    def _locker(self, key: Bytes, ttl: Seconds, deadline: float) -> Locker:
        return Locker(self._leases, self._sessions, to_bytes(key, "key"), to_lease_ttl(ttl), deadline)

    def _deadline(self, timeout: Seconds | None) -> float:
        return time.monotonic() + to_timeout(timeout, self._timeout)


def _to_lsn(at_lsn: int | None) -> int:
    return 0 if at_lsn is None else to_integer(at_lsn, "at_lsn", 1)
