"""A connection that carries `Kv/Pipeline` as frames, without HTTP/2. `proto/README.md` describes the protocol."""

import math
import socket
import ssl
import time
from collections.abc import Callable
from typing import Any, TypeVar

from google.protobuf.message import DecodeError

from ._tls import NODE_NAME, Tls
from .generated.mainstay.v1 import kv_pb2 as kv

T = TypeVar("T")

MESSAGE_BYTES_MAX = 24 << 20
OPEN_TIMEOUT = 2.0
"""Seconds for each step of opening a connection. No call waits for that, but `close` and a fork do."""
TEND_INTERVAL = 0.5
"""Seconds between two checks whether a connection is idle, is silent, or needs a heartbeat."""

_PREFACE = b"MAINSTAY * FRAMES/01\r\n\r\n"
_HEAD = 5
_BUFFER_BYTES = 64 << 10
_HEARTBEAT = 2.0
# Only calls send heartbeats. So the client gives up an idle connection long before the node would close it.
_IDLE_MAX = 3.0
# Silence after which the connection counts as broken, as with the pings of gRPC.
_SILENCE_MAX = 10.0
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Broken(Exception):
    """The connection has failed, and must be closed."""


def _broken(error: OSError) -> Exception:
    # An error without a number is not from the system. A signal handler may have raised `TimeoutError`, for example.
    return error if error.errno is None else Broken(error)


def field_head(field: int, length: int) -> bytes:
    """Returns what precedes the content of a field in protobuf."""
    head = [field << 3 | 2]
    while length > 0x7F:
        head.append(length & 0x7F | 0x80)
        length >>= 7
    return bytes([*head, length])


def _text_field(field: int, text: str) -> bytes:
    content = text.encode()
    return field_head(field, len(content)) + content


def request_parts(number: int, deadline: float, field: int, content: list[bytes]) -> list[bytes]:
    """Encodes `Requests` with one `Request`, which has `content` in a field. Protobuf would copy the content."""
    # 0 would mean the node's default.
    timeout_ms = max(math.ceil((deadline - time.monotonic()) * 1000), 1)
    size = sum(map(len, content))
    head = kv.Request(number=number, timeout_ms=timeout_ms).SerializeToString() + field_head(field, size)
    return [field_head(kv.Requests.REQUESTS_FIELD_NUMBER, len(head) + size), head, *content]


class Wire:
    """Has one user at a time. Its methods raise `Broken`, and do not block once it is open."""

    def __init__(self, connected: socket.socket) -> None:
        self.socket = connected
        self.unsent = memoryview(b"")
        self._sent_at = time.monotonic()
        self._silent_since: float | None = None
        # A frame that does not fit into the small buffer gets one of its own.
        self._buffer = self._small = memoryview(bytearray(_BUFFER_BYTES))
        self._filled = 0

    def __del__(self) -> None:
        self.socket.close()

    @property
    def is_stale(self) -> bool:
        return time.monotonic() - self._sent_at > _IDLE_MAX

    def send(self, *parts: bytes) -> None:
        """Starts to send a frame. Nothing may be left in `unsent`."""
        self.unsent = memoryview(b"".join([sum(map(len, parts)).to_bytes(_HEAD, "big"), *parts]))
        self.flush()

    def flush(self) -> None:
        """Sends as much of `unsent` as the socket takes."""
        try:
            while self.unsent and (count := self.socket.send(self.unsent)):
                # An empty slice would keep the memory of the frame.
                self.unsent = self.unsent[count:] or memoryview(b"")
                self._sent_at = time.monotonic()
        except _WOULD_BLOCK:
            pass
        except OSError as error:
            raise _broken(error) from None

    def receive(self, decode: Callable[[Any], T]) -> T | None:
        """Returns the next message, or `None` if it is not complete yet. `decode` gets a view, and must not keep it."""
        try:
            while self._filled < (end := self._frame_end()):
                if not (count := self.socket.recv_into(self._buffer[self._filled :])):
                    raise Broken("the node has closed it")
                self._filled += count
                self._silent_since = None
            message = decode(self._buffer[_HEAD:end])
        except _WOULD_BLOCK:
            return None
        except OSError as error:
            raise _broken(error) from None
        except DecodeError:
            raise Broken("a message is malformed") from None
        if rest := self._filled - end:
            self._small[:rest] = self._buffer[end : self._filled]
        self._buffer, self._filled = self._small, rest
        return message

    def _frame_end(self) -> int:
        """Returns the size of the next frame as far as it is known, and makes room for it."""
        if self._filled < _HEAD:
            return _HEAD
        # With the first byte, which must be zero.
        end = _HEAD + int.from_bytes(self._buffer[:_HEAD], "big")
        if end > len(self._buffer):
            if end > _HEAD + MESSAGE_BYTES_MAX:
                raise Broken("a frame is malformed or too long")
            self._buffer = memoryview(bytearray(end))
            self._buffer[: self._filled] = self._small[: self._filled]
        return end

    def keep_alive(self) -> None:
        """Call this at each `TEND_INTERVAL` while a call waits, after `receive`."""
        now = time.monotonic()
        if self._silent_since is None:
            self._silent_since = now
        elif now - self._silent_since > _SILENCE_MAX:
            raise Broken("the node is silent")
        if not self.unsent and now - self._sent_at >= _HEARTBEAT:
            self.send()


def open_wire(address: tuple[str, int], tls: Tls | None, offer: str, token: str, cluster: str) -> Wire | None:
    """Connects to the process that has made the offer, and blocks meanwhile. Returns `None` if that fails."""
    try:
        wire = Wire(socket.create_connection(address, OPEN_TIMEOUT))
        wire.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            wire.socket = tls._context().wrap_socket(wire.socket, server_hostname=NODE_NAME)
        wire.socket.sendall(_PREFACE)
        # Behind a load balancer, another process can answer. It must not get the token.
        if wire.receive(bytes) != _text_field(1, offer):
            return None
        wire.send(_text_field(1, token), _text_field(2, cluster))
        if wire.receive(bytes) != b"":
            return None
    except (Broken, OSError, UnicodeError):
        return None
    wire.socket.setblocking(False)
    return wire
