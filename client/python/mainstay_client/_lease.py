"""Leases: keys that disappear when the client that wrote them is gone.

The client must consider a lease lost before the cluster does. So it counts from the moment before it sent a request,
and the cluster from the moment when it received it. A lost lease never comes back.
"""

import contextlib
import math
import os
import sys
import time

from ._call import Attempt, Caller
from ._errors import Error, NeverRetry
from ._node import GRANT, RENEW, REVOKE
from ._shell import Signal
from ._values import Seconds, to_seconds, to_timeout, to_ttl_ms, to_wait
from .generated.mainstay.v1 import kv_pb2 as kv

_TTL_MIN, _TTL_MAX = 1, 86_400
# Maximum time until a waiter notices that the machine was suspended.
_STEP = 0.1
# Time to revoke a lease at the end of a `with` block, and all leases of a client that closes.
_RELEASE_TIMEOUT = 5.0


def uptime() -> float:
    """A clock that also advances while the machine is suspended, if the system has one. That of timers does not."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    if sys.platform == "darwin":
        return time.clock_gettime(time.CLOCK_MONOTONIC)
    return time.monotonic()


def to_lease_ttl(ttl: Seconds) -> float:
    if (seconds := to_seconds(ttl, "ttl", _TTL_MAX)) < _TTL_MIN:
        raise ValueError(f"the ttl of a lease or a lock must be at least {_TTL_MIN} second, not {seconds}")
    return seconds


class Leases:
    """The leases of a client that are not revoked yet."""

    def __init__(self, caller: Caller, timeout: float) -> None:
        self.caller = caller
        self.timeout = timeout
        self.kept: set[KeptLease] = set()
        self._is_closed = False

    async def grant(self, ttl: float, deadline: float) -> "KeptLease":
        async def send(attempt: Attempt) -> KeptLease:
            sent = uptime()
            granted = await attempt.send(GRANT, kv.GrantLeaseRequest(ttl_ms=to_ttl_ms(ttl)))
            return KeptLease(self, granted.id, ttl, sent + ttl)

        # A retry is harmless, because a lease that nobody knows has no keys.
        lease = await self.caller.at_primary(deadline, send)
        self.kept.add(lease)
        if self._is_closed:
            # Otherwise, a waiter of this client could take a lock that the client releases while it closes.
            raise NeverRetry("the client is closed", "CLOSED")
        self.caller.shell.spawn("lease", lease, lease.keep)
        return lease

    def release_deadline(self) -> float:
        return time.monotonic() + min(self.timeout, _RELEASE_TIMEOUT)

    async def close(self) -> None:
        """Ends all leases. Those that the cluster does not revoke in time expire by themselves."""
        self._is_closed = True
        leases, deadline = self.kept.copy(), self.release_deadline()
        for lease in leases:
            lease.end()
        # The tasks of the leases revoke them in parallel. But a program can cancel tasks, and its exit stops threads.
        for lease in leases:
            if time.monotonic() < deadline:
                await lease.release(deadline)


class KeptLease:
    """A lease that a task renews until it is ended or lost. The task then revokes it, so that others need not wait."""

    def __init__(self, leases: Leases, id: int, ttl: float, until: float) -> None:
        self.id = id
        self._leases = leases
        self._ttl = ttl
        # Until when the lease certainly exists, as `uptime`.
        self._until = until
        self._process = os.getpid()
        self._is_lost = self._is_revoking = self._is_revoked = False
        self._changed = Signal(leases.caller.shell)

    def is_alive(self) -> bool:
        # A forked child cannot know whether its parent has ended the lease.
        if uptime() >= self._until or os.getpid() != self._process:
            self._is_lost = True
        return not self._is_lost

    async def lost(self, timeout: Seconds | None) -> bool:
        deadline = time.monotonic() + (math.inf if timeout is None else to_wait(timeout))
        while self.is_alive():
            if (left := deadline - time.monotonic()) <= 0:
                return False
            await self._changed.wait(lambda: self._is_lost, min(left, self._until - uptime(), _STEP))
        return True

    def end(self) -> None:
        """Gives up the lease. Its task revokes it."""
        self._is_lost = True
        self._changed.notify()

    async def revoke(self, timeout: Seconds | None) -> None:
        await self._revoke(time.monotonic() + to_timeout(timeout, self._leases.timeout))

    async def release(self, deadline: float | None = None) -> None:
        """Revokes the lease if the cluster answers soon. Otherwise, it expires by itself."""
        with contextlib.suppress(Error):
            await self._revoke(deadline or self._leases.release_deadline())

    async def _revoke(self, deadline: float) -> None:
        # The parent would not notice that a forked child has ended its lease.
        if self._is_revoked or os.getpid() != self._process:
            return
        request = kv.RevokeLeaseRequest(id=self.id)
        try:
            self._is_revoking = True
            self.end()
            await self._leases.caller.at_primary(deadline, lambda attempt: attempt.send(REVOKE, request), writes=True)
            self._is_revoked = True
            self._leases.kept.discard(self)
        finally:
            self._is_revoking = False
            self._changed.notify()

    async def keep(self) -> None:
        try:
            while not await self._changed.wait(lambda: self._is_lost, self._until - uptime() - self._ttl * 2 / 3):
                if not await self._renew():
                    break
        finally:
            self.end()
        # The program may be revoking the lease itself, and may then fail or be canceled.
        await self._changed.wait(lambda: not self._is_revoking, self._ttl)
        await self.release(time.monotonic() + min(self._ttl, self._leases.timeout))
        self._leases.kept.discard(self)

    async def _renew(self) -> bool:
        async def send(attempt: Attempt) -> float:
            sent = uptime()
            await attempt.send(RENEW, kv.KeepLeaseAliveRequest(id=self.id))
            return sent

        caller = self._leases.caller
        while self.is_alive():
            deadline = time.monotonic() + min(self._until - uptime(), self._leases.timeout)
            try:
                sent = await caller.at_primary(deadline, send, is_canceled=lambda: self._is_lost)
            except NeverRetry:
                return False
            except Error:
                await caller.shell.sleep(_STEP)
                continue
            # The program may already know that the lease is lost.
            if self.is_alive():
                self._until = sent + self._ttl
                return True
        return False


class BaseLease:
    """What `Lease` and `AsyncLease` have in common."""

    def __init__(self, lease: KeptLease) -> None:
        self._lease = lease

    @property
    def id(self) -> int:
        """The number that names the lease in the cluster."""
        return self._lease.id

    @property
    def is_alive(self) -> bool:
        """Whether the lease certainly still exists. Once false, this stays false."""
        return self._lease.is_alive()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}, {'alive' if self.is_alive else 'ended'}>"
