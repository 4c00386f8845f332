"""Frames for the blocking client. Each call has a connection to itself, so it needs no mutex and no other thread."""

import contextlib
import os
import select
import time
import weakref
from typing import Any

from . import _gevent
from ._shell import Canceled, Method, Request
from ._wire import Broken, Wire, request_parts
from .generated.mainstay.v1 import kv_pb2 as kv

_CONNECTIONS_MAX = 64
# A call checks this often whether it is canceled. Another thread cannot safely touch its socket to wake it.
_CANCEL_INTERVAL = 0.02


class WirePool:
    def __init__(self) -> None:
        self.is_closed = False
        self._process = os.getpid()
        # Whichever thread removes a wire from this list owns it.
        self._idle: list[Wire] = []
        # Weak, because Ctrl-C can make a call lose its wire.
        self._open: weakref.WeakSet[Wire] = weakref.WeakSet()

    def has_room(self) -> bool:
        return len(self._open) < _CONNECTIONS_MAX and not _gevent.blocks_on_sockets()

    def add(self, wire: Wire) -> None:
        self._open.add(wire)
        self._idle.append(wire)

    def call(self, method: Method[Request, Any], request: Request) -> "_Call | None":
        # A child that was forked in a transaction must not take the replies of its parent.
        while self._process == os.getpid():
            try:
                wire = self._idle.pop()
            except IndexError:
                break
            if _is_usable(wire):
                return _Call(self, wire, method.field, method.parts(request))
            self.discard(wire)
        return None

    def release(self, wire: Wire) -> None:
        self._idle.append(wire)
        if self.is_closed:
            self.close_unused()

    def discard(self, wire: Wire) -> None:
        self._open.discard(wire)
        wire.socket.close()

    def close_unused(self) -> bool:
        for wire in self._idle.copy():
            if self.is_closed or wire.is_stale:
                with contextlib.suppress(ValueError):
                    self._idle.remove(wire)
                    self.discard(wire)
        return bool(self._open)


def _is_usable(wire: Wire) -> bool:
    """A write on a connection that the node has already closed would get an unknown outcome for no reason."""
    try:
        while wire.receive(bytes) == b"":
            pass
    except Broken:
        return False
    return not wire.is_stale and not wire.unsent


class _Call:
    def __init__(self, pool: WirePool, wire: Wire, field: int, content: list[bytes]) -> None:
        self._pool, self._wire, self._field, self._content = pool, wire, field, content
        self._is_canceled = False

    async def receive(self, deadline: float) -> kv.Reply:
        try:
            reply = self._exchange(self._wire, deadline)
        except BaseException:
            # The wire may be in the middle of a frame, and its reply must not reach the next call.
            self._pool.discard(self._wire)
            raise
        self._pool.release(self._wire)
        return reply

    def _exchange(self, wire: Wire, deadline: float) -> kv.Reply:
        wire.send(*request_parts(0, deadline, self._field, self._content))
        while not self._is_canceled and (left := deadline - time.monotonic()) > 0:
            _wait(wire, min(left, _CANCEL_INTERVAL))
            while (message := wire.receive(kv.Replies.FromString)) is not None:
                if replies := message.replies:
                    return replies[0]
            wire.flush()
            wire.keep_alive()
        raise Canceled

    def cancel(self) -> None:
        self._is_canceled = True


def _wait(wire: Wire, timeout: float) -> None:
    """Waits until the wire can receive, or send what is left."""
    if hasattr(select, "poll"):
        poll = select.poll()
        poll.register(wire.socket, select.POLLIN | select.POLLOUT if wire.unsent else select.POLLIN)
        poll.poll(timeout * 1000)
    else:
        # Only for Windows. Elsewhere, this fails in a process with more than 1,024 open files.
        select.select([wire.socket], [wire.socket] if wire.unsent else [], [], timeout)
