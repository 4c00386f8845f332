"""Writes: atomic batches with conditions, and the sessions that make their retries safe."""

import secrets
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import Literal

from ._call import Attempt, Caller
from ._errors import Indeterminate, NeverRetry, NotExecuted
from ._lease import BaseLease
from ._node import WRITE
from ._values import Bytes, Seconds, from_unix_us, prefix_end, to_bytes, to_integer, to_ttl_ms
from ._wire import MESSAGE_BYTES_MAX
from .generated.mainstay.v1 import kv_pb2 as kv

Ack = Literal["local", "committed", "replicated", "archived"]
"""What a write waits for: the primary's disk, the rule of the cluster's mode, the replicas, or the repository."""

_ACKS = {
    "local": kv.ACK_LOCAL,
    "committed": kv.ACK_COMMITTED,
    "replicated": kv.ACK_COMMITTED,
    "archived": kv.ACK_ARCHIVED,
}


class Condition:
    """A condition for executing a write. Create it with one of the static methods."""

    def __init__(self, message: kv.Condition) -> None:
        self._message = message

    @staticmethod
    def exists(key: Bytes) -> "Condition":
        """The key has a value."""
        return Condition(kv.Condition(key=to_bytes(key, "key"), exists=True))

    @staticmethod
    def absent(key: Bytes) -> "Condition":
        """The key has no value."""
        return Condition(kv.Condition(key=to_bytes(key, "key"), exists=False))

    @staticmethod
    def version(key: Bytes, lsn: int) -> "Condition":
        """The last write of the key has this LSN, which is `Entry.version`."""
        return Condition(kv.Condition(key=to_bytes(key, "key"), version=to_integer(lsn, "the version", 1)))

    @staticmethod
    def value(key: Bytes, value: Bytes) -> "Condition":
        """The key has this value."""
        return Condition(kv.Condition(key=to_bytes(key, "key"), value=to_bytes(value, "value")))


class Write:
    """Operations that `Client.write` executes atomically. Each method adds to this write, and returns it."""

    def __init__(self) -> None:
        self._request = kv.WriteRequest()

    def put(self, key: Bytes, value: Bytes, *, ttl: Seconds | None = None, lease: BaseLease | None = None) -> "Write":
        """Sets a key. It expires `ttl` seconds after the commit, or when `lease` ends.

        If the lease has already ended, the write raises `NeverRetry` with the code `LEASE_GONE`.
        """
        put = kv.Put(key=to_bytes(key, "key"), value=to_bytes(value, "value"))
        if ttl is not None:
            put.ttl_ms = to_ttl_ms(ttl)
        if lease is not None:
            if not isinstance(lease, BaseLease):
                raise TypeError(f"lease must be a lease from db.lease(ttl), not {type(lease).__name__}")
            if ttl is not None:
                raise ValueError("a key cannot have both a ttl and a lease")
            put.lease = lease.id
        self._request.operations.add(put=put)
        return self

    def delete(self, key: Bytes) -> "Write":
        """Deletes a key."""
        self._request.operations.add(delete=kv.Delete(key=to_bytes(key, "key")))
        return self

    def delete_range(self, start: Bytes, end: Bytes) -> "Write":
        """Deletes the keys from `start` up to, but not including, `end`. An empty `end` means all later keys."""
        keys = kv.DeleteRange(start=to_bytes(start, "start"), end=to_bytes(end, "end"))
        self._request.operations.add(delete_range=keys)
        return self

    def delete_prefix(self, prefix: Bytes) -> "Write":
        """Deletes all keys that start with `prefix`, which must not be empty."""
        start = to_bytes(prefix, "prefix")
        if not start:
            raise ValueError('the prefix is empty; to delete all keys, use Write().delete_range("", "")')
        return self.delete_range(start, prefix_end(start))

    def increment(self, key: Bytes, by: int = 1) -> "Write":
        """Adds to the number in a key, after the other operations. `Written.incremented` has the result."""
        increment = kv.Increment(key=to_bytes(key, "key"), by=to_integer(by, "by", -(1 << 63)))
        self._request.operations.add(increment=increment)
        return self

    def condition(self, condition: Condition) -> "Write":
        """Adds a condition. If one is not met, nothing is written, and the write raises `ConditionFailed`."""
        if not isinstance(condition, Condition):
            raise TypeError(f"expected a Condition such as Condition.absent(key), not {type(condition).__name__}")
        self._request.conditions.append(condition._message)
        return self


@dataclass(frozen=True, slots=True)
class Written:
    """An acknowledged write."""

    lsn: int
    """Position in the log. It is also the new version of the written keys."""
    epoch: int
    level: str
    """What the write has reached, as in `Ack`. In mode `async`, it can be `local` by default."""
    degraded: bool
    """Whether the cluster runs with fewer copies than configured."""
    commit_time: datetime
    incremented: tuple[int, ...]
    """The results of the increments, in their order."""


class Sessions:
    """The sessions of a client in one process. Remembers writes with an unknown outcome until a read settles them."""

    def __init__(self) -> None:
        # The cluster remembers only the last write of a session, so concurrent writes need different ones.
        self._idle: list[tuple[int, int]] = []
        # Each unknown outcome gets a new mark. Reads wait while it is not the one that a read has settled.
        self._unknown = self._settled = object()

    @contextmanager
    def writing(self) -> Iterator[tuple[int, int]]:
        """Yields a session and its next sequence number."""
        try:
            session, last = self._idle.pop()
        except IndexError:
            # Not from `random`: programs seed it, and their workers would then get each other's results.
            session, last = secrets.randbits(64) or 1, secrets.randbits(48)
        try:
            yield session, last + 1
        except (NotExecuted, NeverRetry):
            raise
        except BaseException:
            # Ctrl-C and the cancellation of a task also leave the outcome unknown.
            self._unknown = object()
            raise
        finally:
            self._idle.append((session, last + 1))

    @contextmanager
    def settling(self) -> Iterator[bool]:
        """Yields whether a read must wait for writes with an unknown outcome. They could otherwise appear after it."""
        unknown = self._unknown
        yield unknown is not self._settled
        self._settled = unknown


def check_ack(ack: Ack) -> None:
    if ack not in _ACKS:
        raise ValueError(f"ack must be one of {', '.join(_ACKS)}, not {ack!r}")


async def execute(
    caller: Caller, sessions: Sessions, write: Write, ack: Ack, deadline: float, timeline: int | None = None
) -> Written:
    """Sends a write, and only to `timeline` if that is given."""
    if not isinstance(write, Write):
        raise TypeError(f"expected a Write such as Write().put(key, value), not {type(write).__name__}")
    check_ack(ack)
    # A copy, because other threads may send the same write.
    request = kv.WriteRequest(ack=_ACKS[ack], replicated=ack == "replicated")
    request.MergeFrom(write._request)
    # The session and the number of attempts need some bytes, too.
    if (size := request.ByteSize() + 32) > MESSAGE_BYTES_MAX:
        text = f"the write has {size} bytes, but the limit is {MESSAGE_BYTES_MAX}; split it into smaller writes"
        raise NeverRetry(text, "LIMIT")

    def send(attempt: Attempt) -> Awaitable[kv.WriteResponse]:
        attempt.check_timeline(timeline)
        request.unanswered = attempt.unanswered
        return attempt.send(WRITE, request)

    with sessions.writing() as (request.session, request.sequence):
        try:
            done = await caller.at_primary(deadline, send, writes=True)
        except Indeterminate as error:
            if error.code != "TIMEOUT" or ack not in ("replicated", "archived"):
                raise
            note = f"the write may be committed, but not {ack} yet; `mainstay status` shows what is behind"
            raise Indeterminate(f"{error}; {note}", error.code) from None
    time = from_unix_us(done.commit_ts_us)
    return Written(done.lsn, done.epoch, done.level, done.degraded, time, tuple(done.incremented))


def only_if(condition: Condition | None) -> Write:
    return Write() if condition is None else Write().condition(condition)
