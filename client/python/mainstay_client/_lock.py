"""Locks: a key with a lease, which only one client at a time can create. `proto/README.md` states the rules."""

import math
import time
from typing import NamedTuple

from ._errors import ConditionFailed, Error, Indeterminate, NeverRetry, NotExecuted
from ._lease import BaseLease, KeptLease, Leases
from ._lock_queue import LockQueues, Waiter
from ._values import TIMEOUT_MAX
from ._watch import Delete, DeleteRange, Watch
from ._write import Condition, Sessions, Write, execute
from .generated.mainstay.v1 import kv_pb2 as kv

# Minimum time between two checks for a primary by a waiter whose turn has not come.
_CHECK_INTERVAL_MIN = 1.0


class Held(NamedTuple):
    key: bytes
    token: int
    lease: KeptLease


class BaseLock:
    """What `Lock` and `AsyncLock` have in common."""

    def __init__(self, held: Held) -> None:
        self._key, self._token, self._lease = held

    @property
    def token(self) -> int:
        """The fencing token, which is higher than that of every earlier holder. It is the version of the lock's key."""
        return self._token

    @property
    def condition(self) -> Condition:
        """The condition that this is still the holder when a write is executed."""
        return Condition.version(self._key, self._token)

    @property
    def is_alive(self) -> bool:
        """Whether the lock's lease certainly still exists. This does not notice if somebody deletes the key."""
        return self._lease.is_alive()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._key!r}, token {self._token}, {'held' if self.is_alive else 'ended'}>"


class Locker:
    """Takes one lock. However that ends without the lock, it ends its lease, and so any claim that is on its way."""

    def __init__(self, leases: Leases, sessions: Sessions, key: bytes, ttl: float, deadline: float) -> None:
        self._leases, self._sessions = leases, sessions
        self._key, self._ttl, self._deadline = key, ttl, deadline
        self._lease: KeptLease | None = None
        self._watch: Watch | None = None
        self._has_waited = False

    async def try_lock(self) -> Held | None:
        try:
            return await self._claim()
        finally:
            self._clean_up()

    async def lock(self, queues: LockQueues) -> Held:
        waiter = queues.waiter(self._key)
        try:
            waiter.join()
            await self._until_first(waiter)
            if inherited := waiter.take_watch():
                self._watch, self._has_waited = inherited, True
                inherited.timeout = self._call_deadline() - time.monotonic()
                # With its lease ready, this waiter is as quick as those of other clients.
                await self._live_lease()
                await self._until_released()
            while (held := await self._claim()) is None:
                self._has_waited = True
                await self._until_released()
            # Only a waiter that has got the lock passes on its watch. Any other may have consumed the release.
            watch, self._watch = self._watch, None
            waiter.pass_on(watch)
            return held
        except NotExecuted as error:
            if not self._has_waited or time.monotonic() < self._deadline:
                raise
            text = f"the timeout has passed while waiting for the holder of the lock {self._key!r}"
            raise NotExecuted(text, "TIMEOUT") from error
        finally:
            waiter.leave()
            self._clean_up()

    async def _until_first(self, waiter: Waiter) -> None:
        while not waiter.is_first():
            # Without this, the waiters of an unavailable cluster would time out one after the other.
            await self._leases.caller.route.primary(self._call_deadline(), lambda: False)
            self._has_waited = True
            await waiter.wait(min(self._deadline - time.monotonic(), max(self._leases.timeout, _CHECK_INTERVAL_MIN)))

    def _clean_up(self) -> None:
        if self._lease:
            self._lease.end()
        if self._watch:
            self._watch.close()

    def _call_deadline(self) -> float:
        now = time.monotonic()
        if now >= self._deadline:
            raise NotExecuted(f"the lock {self._key!r} was not taken in time", "TIMEOUT")
        return min(self._deadline, now + (self._leases.timeout if self._deadline == math.inf else TIMEOUT_MAX))

    async def _live_lease(self) -> KeptLease:
        if self._lease is None or not self._lease.is_alive():
            self._lease = await self._leases.grant(self._ttl, self._call_deadline())
        return self._lease

    async def _claim(self) -> Held | None:
        """Returns `None` if the key exists."""
        while True:
            lease = await self._live_lease()
            claim = Write().put(self._key, b"", lease=BaseLease(lease)).condition(Condition.absent(self._key))
            try:
                # A failover must not lose the claim, also in mode `async`.
                written = await execute(self._leases.caller, self._sessions, claim, "replicated", self._call_deadline())
            except ConditionFailed:
                return None
            except Indeterminate as error:
                text = f"the lock {self._key!r} was not taken, and a claim on its way ends with its lease: {error}"
                raise NotExecuted(text, error.code, error.reason) from None
            except NeverRetry as error:
                if error.code != "LEASE_GONE":
                    raise
            else:
                if lease.is_alive():
                    self._lease = None
                    return Held(self._key, written.lsn, lease)
            lease.end()

    async def _until_released(self) -> None:
        """Returns when another claim may succeed."""
        if self._watch is None:
            timeout = self._call_deadline() - time.monotonic()
            self._watch = Watch(self._leases.caller, kv.WatchRequest(prefix=self._key), timeout)
            # The holder may have left before the watch has started.
            await self._watch.start()
            return
        try:
            while change := await self._watch.next(self._deadline):
                if any(isinstance(op, DeleteRange) or op == Delete(self._key) for op in change.operations):
                    return
        except Error:
            # The next claim shows whether the problem lasts.
            pass
        self._watch.close()
        self._watch = None
