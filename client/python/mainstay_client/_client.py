"""The client: its settings, and the calls that programs use."""

import os
import time
from collections.abc import Iterable
from dataclasses import dataclass

from ._call import Caller
from ._errors import NeverRetry
from ._node import MESSAGE_BYTES_MAX, parse_endpoint
from ._read import Entries, Entry, to_entry
from ._route import Route
from ._tls import Tls, from_environment
from ._values import Bytes, Seconds, prefix_end, to_bytes, to_integer, to_seconds
from ._watch import Changes
from ._write import Ack, Condition, Write, Writer, Written
from .generated.mainstay.v1 import kv_pb2 as kv

# The cluster forgets a session after an hour, and would execute a later retry again.
_TIMEOUT_MAX = 3600


@dataclass(frozen=True)
class _State:
    """What a process must not share with one that it forks."""

    process: int
    caller: Caller
    writer: Writer


class Client:
    """A client of one cluster. Create one, and share it between all threads. It connects when it is first used.

    Each call finds the primary and retries until its timeout. If it fails, the class of the `Error` tells whether it
    was executed.

    Args:
        endpoints: The addresses of all nodes, as a list or as `HOST:PORT,HOST:PORT`. The default is
            `MAINSTAY_ENDPOINTS`, or else `127.0.0.1:7400`.
        timeout: The seconds that a call has, including its retries. Each call can override it.
        tls: The certificates. The default comes from `MAINSTAY_TLS_CA`, `MAINSTAY_TLS_CERT` and `MAINSTAY_TLS_KEY`.
        token: The token of a user. The default is `MAINSTAY_TOKEN`.
        token_without_tls: Allows a token on a network that you trust. The default is `MAINSTAY_TOKEN_WITHOUT_TLS`.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        timeout: Seconds = 30,
        tls: Tls | None = None,
        token: str | None = None,
        token_without_tls: bool | None = None,
    ) -> None:
        if tls is not None and not isinstance(tls, Tls):
            raise TypeError(f'tls must be a Tls such as Tls("ca.crt"), not {type(tls).__name__}')
        self._timeout = to_seconds(timeout, "timeout", _TIMEOUT_MAX)
        self._tls = tls or from_environment()
        self._endpoints = _endpoints(endpoints, has_tls=self._tls is not None)
        self._token = _token(token, token_without_tls, has_tls=self._tls is not None)
        self._is_closed = False
        self._states = [self._new_state()]

    def close(self) -> None:
        """Closes the connections. Calls of other threads fail, and so do later ones."""
        self._is_closed = True
        self._state().caller.route.close()

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"Client({','.join(self._endpoints)!r})"

    def get(self, key: Bytes, *, timeout: Seconds | None = None) -> Entry | None:
        """Reads a key from the primary. Returns `None` if it does not exist."""
        found = self.get_many([key], timeout=timeout)
        return found[0] if found else None

    def get_many(self, keys: Iterable[Bytes], *, timeout: Seconds | None = None) -> list[Entry]:
        """Reads several keys at the same position. Returns those that exist, in the order of `keys`."""
        if isinstance(keys, Bytes):
            raise TypeError("expected a list of keys, not one key")
        request, state = kv.GetRequest(keys=[to_bytes(key, "key") for key in keys]), self._state()
        if request.ByteSize() >= MESSAGE_BYTES_MAX - 2:
            raise NeverRetry(f"the keys have more than {MESSAGE_BYTES_MAX} bytes; read fewer at once", "LIMIT")
        with state.writer.settling() as request.settled:
            read = state.caller.at_primary(self._deadline(timeout), lambda a: a.send(a.connection.get, request))
        return [to_entry(found) for found in read.found]

    def put(
        self,
        key: Bytes,
        value: Bytes,
        *,
        ttl: Seconds | None = None,
        condition: Condition | None = None,
        ack: Ack = "committed",
        timeout: Seconds | None = None,
    ) -> Written:
        """Sets a key. With `ttl`, it expires after that many seconds."""
        return self.write(_only_if(condition).put(key, value, ttl=ttl), ack=ack, timeout=timeout)

    def delete(
        self, key: Bytes, *, condition: Condition | None = None, ack: Ack = "committed", timeout: Seconds | None = None
    ) -> Written:
        """Deletes a key. It is no error if the key does not exist."""
        return self.write(_only_if(condition).delete(key), ack=ack, timeout=timeout)

    def delete_prefix(self, prefix: Bytes, *, ack: Ack = "committed", timeout: Seconds | None = None) -> Written:
        """Deletes all keys that start with `prefix`, in one write."""
        return self.write(Write().delete_prefix(prefix), ack=ack, timeout=timeout)

    def increment(self, key: Bytes, by: int = 1, *, ack: Ack = "committed", timeout: Seconds | None = None) -> int:
        """Adds to the number in a key, and returns the result. A missing key counts as 0."""
        return self.write(Write().increment(key, by), ack=ack, timeout=timeout).incremented[0]

    def write(self, write: Write, *, ack: Ack = "committed", timeout: Seconds | None = None) -> Written:
        """Executes a batch atomically if its conditions are met. It is executed once, however often it is sent."""
        return self._state().writer.write(write, ack, self._deadline(timeout))

    def scan(
        self,
        prefix: Bytes = b"",
        *,
        start: Bytes = b"",
        end: Bytes = b"",
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        timeout: Seconds | None = None,
    ) -> Entries:
        """Returns the keys with a prefix in their order, from `start` up to, but not including, `end`.

        All entries are from the moment of this call. The timeout applies to each page.
        """
        first = to_bytes(prefix, "prefix")
        request = kv.ScanRequest(
            start=max(first, to_bytes(start, "start")),
            end=min(filter(None, [prefix_end(first), to_bytes(end, "end")]), default=b""),
            limit=0 if limit is None else to_integer(limit, "limit", 1),
            reverse=reverse,
            keys_only=keys_only,
        )
        state = self._state()
        with state.writer.settling() as request.settled:
            return Entries(state.caller, request, self._seconds(timeout))

    def watch(
        self, prefix: Bytes = b"", *, after: int | None = None, until: int | None = None, timeout: Seconds | None = None
    ) -> Changes:
        """Returns the committed changes of the keys with a prefix, each once, also across a failover.

        The watch starts after the LSN `after`, or else now, and ends with the LSN `until`. The timeout applies only to
        connecting: to the first time, and to each time after the watch has lost its primary.
        """
        request = kv.WatchRequest(
            prefix=to_bytes(prefix, "prefix"),
            from_lsn=0 if after is None else to_integer(after, "after") + 1,
            to_lsn=0 if until is None else to_integer(until, "until", 1),
        )
        return Changes(self._state().caller, request, self._seconds(timeout))

    def _seconds(self, timeout: Seconds | None) -> float:
        return self._timeout if timeout is None else to_seconds(timeout, "timeout", _TIMEOUT_MAX)

    def _deadline(self, timeout: Seconds | None) -> float:
        return time.monotonic() + self._seconds(timeout)

    def _new_state(self) -> _State:
        caller = Caller(Route(self._endpoints, self._tls, self._token))
        if self._is_closed:
            caller.route.close()
        return _State(os.getpid(), caller, Writer(caller))

    def _state(self) -> _State:
        if self._states[-1].process != os.getpid():
            # The state of the parent stays in the list. Freeing it would close connections that the parent still uses.
            self._states.append(self._new_state())
        return self._states[-1]


def _only_if(condition: Condition | None) -> Write:
    return Write() if condition is None else Write().condition(condition)


def _endpoints(given: str | Iterable[str] | None, *, has_tls: bool) -> list[str]:
    if given is None:
        given = os.environ.get("MAINSTAY_ENDPOINTS", "127.0.0.1:7400")
    endpoints = []
    for text in given.split(",") if isinstance(given, str) else given:
        if not isinstance(text, str):
            raise TypeError(f'an endpoint must be a str such as "db1:7400", not {type(text).__name__}')
        if text.strip().startswith("https://") and not has_tls:
            raise ValueError(f"the endpoint {text!r} needs TLS; pass tls=Tls('ca.crt'), or set MAINSTAY_TLS_CA")
        if endpoint := parse_endpoint(text):
            endpoints.append(endpoint)
        elif text.strip():
            raise ValueError(f"the endpoint {text!r} is not HOST:PORT")
    if not endpoints:
        raise ValueError("no endpoint given; pass HOST:PORT or set MAINSTAY_ENDPOINTS")
    return endpoints


def _token(token: str | None, without_tls: bool | None, *, has_tls: bool) -> str | None:
    if token is None:
        token = os.environ.get("MAINSTAY_TOKEN", "")
    if not isinstance(token, str):
        raise TypeError(f"the token must be a str, not {type(token).__name__}")
    token = token.replace("\ufeff", "").strip()
    if not (token.isascii() and token.isprintable()):
        raise ValueError("the token contains characters that no token has")
    if without_tls is None:
        variable = os.environ.get("MAINSTAY_TOKEN_WITHOUT_TLS", "")
        without_tls = variable.lower() not in ("", "0", "f", "false", "n", "no", "off")
    if token and not has_tls and not without_tls:
        raise ValueError(
            "a token needs TLS, because others could read it; pass tls=Tls('ca.crt'), or token_without_tls=True on a "
            "network that you trust"
        )
    return token or None
