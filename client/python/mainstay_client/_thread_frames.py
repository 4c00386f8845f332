"""Frames for the blocking client, on up to two connections.

A call that is alone takes the *direct* connection, and needs no other thread. Concurrent calls share the second one,
which a task serves. With a connection for each call, the node would commit their writes one by one.
"""

import contextlib
import os
import select
import socket
import sys
import time
import weakref
from collections.abc import Callable
from typing import Any

from . import _gevent
from ._errors import NeverRetry
from ._shared_wire import SharedCall, SharedWire
from ._shell import Canceled, Method, Request, Shell
from ._wire import TEND_INTERVAL, Broken, Wire, request_parts
from .generated.mainstay.v1 import kv_pb2 as kv

# A direct call checks this often whether it is canceled. Another thread cannot safely touch its socket to wake it.
_CANCEL_INTERVAL = 0.02


class ThreadPool:
    def __init__(self, shell: Shell, idle: Callable[[], contextlib.AbstractContextManager[None]]) -> None:
        """A task must wait within `idle`, so that the process can fork."""
        self.is_closed = False
        self._shell, self._idle = shell, idle
        self._process = os.getpid()
        # The direct wire. Weak, because Ctrl-C can make a call lose it.
        self._direct: weakref.WeakSet[Wire] = weakref.WeakSet()
        # The same while no call has it. Whichever thread pops it owns it.
        self._free: list[Wire] = []
        self._shared: SharedWire | None = None

    def has_room(self) -> bool:
        return not (self._direct and self._shared) and _gevent.allows_frames()

    def add(self, wire: Wire) -> None:
        if not self._direct:
            self._direct.add(wire)
            self._free.append(wire)
            return
        try:
            bell = _Bell(socket.socketpair())
            shared = self._shared = SharedWire(wire, bell.ring)
            self._shell.spawn("frames", wire, lambda: self._serve(shared, bell))
        except (OSError, RuntimeError, NeverRetry):
            # There is no descriptor or no thread left.
            self._shared = None

    def call(self, method: Method[Request, Any], request: Request) -> "_DirectCall | SharedCall | None":
        # A child that was forked in a transaction must not take the replies of its parent.
        if self._process != os.getpid():
            return None
        # A destructor can interrupt the task itself, and the exiting interpreter has stopped it.
        shared = self._shared if self._shell.lane() == 0 and not sys.is_finalizing() else None
        is_busy = shared and shared.calls
        if not is_busy and (wire := self._take()):
            if _is_usable(wire):
                return _DirectCall(self, wire, method.field, method.parts(request))
            self.discard(wire)
        # Without a direct wire, a call over gRPC lets the client open one.
        if shared and shared.is_usable and (is_busy or self._direct):
            return SharedCall(shared, self._shell.waiter(), method.field, method.parts(request))
        return None

    def _take(self) -> Wire | None:
        try:
            return self._free.pop()
        except IndexError:
            return None

    def release(self, wire: Wire) -> None:
        self._free.append(wire)
        if self.is_closed:
            self.tend()

    def discard(self, wire: Wire) -> None:
        self._direct.discard(wire)
        wire.socket.close()

    def tend(self) -> bool:
        if (self.is_closed or any(wire.is_stale for wire in self._free)) and (wire := self._take()):
            self.discard(wire)
        if self.is_closed and (shared := self._shared):
            shared.is_closing = True
            shared.wake()
        return bool(self._direct or self._shared)

    async def _serve(self, shared: SharedWire, bell: "_Bell") -> None:
        try:
            while shared.failure is None:
                with self._idle():
                    _wait(shared.wire, TEND_INTERVAL, bell.reader)
                bell.reset()
                shared.progress()
        finally:
            self._shared = None
            shared.fail("the client has stopped using it")
            shared.wire.socket.close()


class _Bell:
    """Wakes the task that waits for the shared wire. Any thread may ring it, so only the last reference closes it."""

    def __init__(self, ends: tuple[socket.socket, socket.socket]) -> None:
        self.reader, self._writer = ends
        for end in ends:
            end.setblocking(False)

    def ring(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self._writer.send(b"!")

    def reset(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self.reader.recv(256)

    def __del__(self) -> None:
        self.reader.close()
        self._writer.close()


def _is_usable(wire: Wire) -> bool:
    """A write on a connection that the node has already closed would get an unknown outcome for no reason."""
    try:
        while wire.receive(bytes) == b"":
            pass
    except Broken:
        return False
    return not wire.is_stale and not wire.unsent


class _DirectCall:
    def __init__(self, pool: ThreadPool, wire: Wire, field: int, content: list[bytes]) -> None:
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


def _wait(wire: Wire, timeout: float, *others: socket.socket) -> None:
    """Waits until a socket can receive, or until the wire can send what is left."""
    if not hasattr(select, "poll"):
        # Only for Windows. Elsewhere, this fails in a process with more than 1,024 open files.
        select.select([wire.socket, *others], [wire.socket] if wire.unsent else [], [], timeout)
        return
    poll = select.poll()
    poll.register(wire.socket, select.POLLIN | select.POLLOUT if wire.unsent else select.POLLIN)
    for other in others:
        poll.register(other, select.POLLIN)
    poll.poll(timeout * 1000)
