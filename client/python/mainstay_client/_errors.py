"""The exceptions of the client. A write that may have been executed must never be reported as not executed."""

from dataclasses import dataclass
from typing import Any

import grpc
from google.protobuf.message import DecodeError

from .generated.mainstay.v1 import kv_pb2 as kv

# These refusals apply to all attempts of a write. A node looks for an earlier attempt before it reads keys, and then
# fences those that are still on their way. Other refusals depend on rights and settings, which can change in between.
_FINAL = {"CONDITION_FAILED", "NOT_A_NUMBER", "LEASE_GONE", "LIMIT"}

# gRPC tells only by these texts that a call has never left the client. If they change, more outcomes count as unknown.
_NOT_SENT = ("failed to connect to all addresses", "DNS resolution failed", "errors resolving")

_CLIENT_PORT = "use the port for clients, 7400 by default, and not the one for HTTP or for other nodes"
_TLS_ADVICE = {
    "WRONG_VERSION_NUMBER": "the node does not use TLS; connect without certificates",
    "CERTIFICATE_VERIFY_FAILED": "the node's certificate has expired, or is from another CA than this client's ca.crt",
    "NO_APPLICATION_PROTOCOL": _CLIENT_PORT,
}


class Error(Exception):
    """A failed call. The subclass tells whether it was executed, and `code` why it failed, such as `NOT_PRIMARY`.

    `reason` tells apart the causes of one code, such as `user_suspended` for `UNAUTHENTICATED`. It is usually `None`.
    """

    # The defaults let `pickle` pass an error to another process.
    def __init__(self, message: str, code: str = "", reason: str | None = None) -> None:
        super().__init__(message)
        self.code = code
        self.reason = reason


class NotExecuted(Error):
    """The call was not executed before its timeout. You can retry it."""


class Indeterminate(Error):
    """The outcome is unknown: the write may have been executed. Read its keys before you write them again."""


class NeverRetry(Error):
    """The call was not executed, and the same call would fail again."""


@dataclass(frozen=True, slots=True)
class Current:
    """The committed state of a key whose condition was not met."""

    condition: int
    """Number of the condition in the write, from 0."""
    version: int | None
    """LSN of the write that set the value, or `None` if the key does not exist."""
    value: bytes | None
    """The value. `None` if the key does not exist, or if the value has more than 4096 bytes."""


class ConditionFailed(NeverRetry):
    """A condition was not met, so nothing was written."""

    current: Current | None = None


def from_status(endpoint: str, status: grpc.RpcError, *, writes: bool) -> Error:
    """Converts a failed gRPC call. `writes` says whether the call could have changed anything."""
    text = status.details() or ""
    if detail := _detail(status):
        return from_detail(text, detail)
    if status.code() == grpc.StatusCode.UNIMPLEMENTED:
        return NeverRetry(f"{endpoint} does not know this call; {_CLIENT_PORT}", "UNREACHABLE")
    if status.code() == grpc.StatusCode.UNAVAILABLE and text.startswith(_NOT_SENT):
        for sign, advice in _TLS_ADVICE.items():
            if sign in text:
                return NotExecuted(f"no secure connection to {endpoint}: {advice}", "TLS")
        if "Unwrap failed" in text:
            why = f"the node may reject the certificate of this client, and then logs why. Otherwise, {_CLIENT_PORT}"
            return NotExecuted(f"no secure connection to {endpoint}: {why}", "UNREACHABLE")
        return NotExecuted(f"cannot connect to {endpoint}: {text.rpartition('last error: ')[2]}", "UNREACHABLE")
    if status.code() in (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED):
        return unanswered(f"{endpoint} did not answer in time", "TIMEOUT", writes=writes)
    return unanswered(f"the connection to {endpoint} broke before the response: {text}", "BROKEN", writes=writes)


def _detail(status: grpc.RpcError) -> kv.ErrorDetail | None:
    trailers: Any = status.trailing_metadata()
    encoded = next((value for name, value in trailers or () if name == "grpc-status-details-bin"), b"")
    try:
        detail = kv.ErrorDetail.FromString(encoded)
    except DecodeError:
        return None
    # The details of a proxy have another format, and so no code.
    return detail if detail.code else None


def from_detail(text: str, detail: kv.ErrorDetail) -> Error:
    reason = detail.reason or None
    if detail.code == "CONDITION_FAILED":
        error = ConditionFailed(text, detail.code, reason)
        if detail.HasField("current"):
            key = detail.current
            error.current = Current(key.condition, key.version or None, key.value if key.HasField("value") else None)
        return error
    # A newer node may send another class. An unknown outcome is always safe.
    classes = {"not_executed": NotExecuted, "never_retry": NeverRetry}
    return classes.get(getattr(detail, "class"), Indeterminate)(text, detail.code, reason)


def unanswered(what: str, code: str, *, writes: bool) -> Error:
    """Returns the error of a call that was sent, but not answered."""
    if writes:
        return Indeterminate(f"the outcome is unknown, the write may have been executed: {what}", code)
    return NotExecuted(what, code)


def can_retry(error: Error) -> bool:
    """Whether another attempt can succeed. After `READ_FAILED`, the node would read the same place on its disk."""
    return not isinstance(error, NeverRetry) and error.code != "READ_FAILED"


def combine(earlier: Error | None, later: Error) -> Error:
    """Returns the error of a call from those of two of its attempts."""
    if isinstance(earlier, Indeterminate):
        if isinstance(later, NotExecuted):
            return earlier
        if isinstance(later, NeverRetry) and later.code not in _FINAL:
            return Indeterminate(f"{earlier}; a later attempt was refused: {later}", earlier.code, earlier.reason)
    if earlier is not None and later.code == "TIMEOUT":
        return type(later)(f"{later}; the previous attempt failed: {earlier}", later.code, later.reason)
    return later
