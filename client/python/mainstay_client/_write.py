"""Writes: atomic batches with conditions, and the sessions that make their retries safe."""

import secrets
from collections.abc import Awaitable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from datetime import datetime
from typing import Literal

from ._call import Attempt, Caller
from ._errors import Indeterminate, NeverRetry, NotExecuted
from ._lease import BaseLease
from ._node import WRITE
from ._values import Bytes, Seconds, from_unix_us, prefix_end, to_bytes, to_integer, to_ttl_ms
from ._wire import MESSAGE_BYTES_MAX, field_head
from .generated.mainstay.v1 import kv_pb2 as kv

Ack = Literal["local", "committed", "replicated", "archived"]
"""What a write waits for: the primary's disk, the rule of the cluster's mode, the replicas, or the repository."""

_ACKS = {
    "local": kv.ACK_LOCAL,
    "committed": kv.ACK_COMMITTED,
    "replicated": kv.ACK_COMMITTED,
    "archived": kv.ACK_ARCHIVED,
}
# Upper bound for the fields of a write other than its conditions and operations.
_OPTIONS_BYTES = 32
# Size from which a value bypasses the protobuf library, which would copy it several times.
_LARGE_BYTES = 8 << 10
_SETTLED = nullcontext(False)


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
        # The start of the request, encoded, and its rest. In protobuf, messages that follow each other are merged.
        self._encoded: list[bytes] = []
        self._request = kv.WriteRequest()

    def _encode(self) -> list[bytes]:
        return [*self._encoded, self._request.SerializeToString()]

    def put(self, key: Bytes, value: Bytes, *, ttl: Seconds | None = None, lease: BaseLease | None = None) -> "Write":
        """Sets a key. It expires `ttl` seconds after the commit, or when `lease` ends.

        If the lease has already ended, the write raises `NeverRetry` with the code `LEASE_GONE`.
        """
        put, value = kv.Put(key=to_bytes(key, "key")), to_bytes(value, "value")
        if ttl is not None:
            put.ttl_ms = to_ttl_ms(ttl)
        if lease is not None:
            if not isinstance(lease, BaseLease):
                raise TypeError(f"lease must be a lease from db.lease(ttl), not {type(lease).__name__}")
            if ttl is not None:
                raise ValueError("a key cannot have both a ttl and a lease")
            put.lease = lease.id
        if len(value) < _LARGE_BYTES:
            put.value = value
            self._request.operations.add(put=put)
            return self
        head = put.SerializeToString() + field_head(kv.Put.VALUE_FIELD_NUMBER, len(value))
        for field in (kv.Operation.PUT_FIELD_NUMBER, kv.WriteRequest.OPERATIONS_FIELD_NUMBER):
            head = field_head(field, len(head) + len(value)) + head
        self._encoded += self._request.SerializeToString(), head, value
        self._request.Clear()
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

    def take(self) -> tuple[int, int]:
        """Returns a session and its next sequence number."""
        try:
            session, last = self._idle.pop()
        except IndexError:
            # Not from `random`: programs seed it, and their workers would then get each other's results.
            session, last = secrets.randbits(64) or 1, secrets.randbits(48)
        return session, last + 1

    def give_back(self, session: tuple[int, int]) -> None:
        self._idle.append(session)

    def note_unknown(self) -> None:
        self._unknown = object()

    def settling(self) -> AbstractContextManager[bool]:
        """Yields whether a read must wait for writes with an unknown outcome. They could otherwise appear after it."""
        unknown = self._unknown
        return _SETTLED if unknown is self._settled else self._settle(unknown)

    @contextmanager
    def _settle(self, unknown: object) -> Iterator[bool]:
        yield True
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
    # Other threads may send the same write, so the other fields follow in a message of their own.
    operations, options = write._encode(), kv.WriteRequest()
    options.ack, options.replicated = _ACKS[ack], ack == "replicated"
    if (size := sum(map(len, operations)) + _OPTIONS_BYTES) > MESSAGE_BYTES_MAX:
        text = f"the write has {size} bytes, but the limit is {MESSAGE_BYTES_MAX}; split it into smaller writes"
        raise NeverRetry(text, "LIMIT")

    def send(attempt: Attempt) -> Awaitable[kv.WriteResponse]:
        attempt.check_timeline(timeline)
        options.unanswered = attempt.unanswered
        return attempt.send(WRITE, [*operations, options.SerializeToString()])

    options.session, options.sequence = session = sessions.take()
    try:
        done = await caller.at_primary(deadline, send, writes=True)
    except (NotExecuted, NeverRetry):
        raise
    except BaseException as error:
        # Ctrl-C and the cancellation of a task also leave the outcome unknown.
        sessions.note_unknown()
        if isinstance(error, Indeterminate) and error.code == "TIMEOUT" and ack in ("replicated", "archived"):
            note = f"the write may be committed, but not {ack} yet; `mainstay status` shows what is behind"
            raise Indeterminate(f"{error}; {note}", error.code, error.reason) from None
        raise
    finally:
        sessions.give_back(session)
    time = from_unix_us(done.commit_ts_us)
    return Written(done.lsn, done.epoch, done.level, done.degraded, time, tuple(done.incremented))


def only_if(condition: Condition | None) -> Write:
    return Write() if condition is None else Write().condition(condition)
