"""Frames for the async client. All calls share one connection, and those that start together share a frame.

A canceled call only forgets its reply. So it never leaves the connection in the middle of a frame.
"""

import asyncio
import itertools
import time
from asyncio.proactor_events import BaseProactorEventLoop
from collections.abc import Coroutine
from typing import Any

from ._shell import Canceled, Method, NotSent, Request
from ._wire import Broken, Wire, request_parts
from .generated.mainstay.v1 import kv_pb2 as kv

# Size from which a frame takes no further requests.
_FRAME_BYTES = 256 << 10
_TICK = 0.5


class SharedWire:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.is_closed = False
        self.loop = loop
        self._wire: Wire | None = None
        self._numbers = itertools.count()
        # The calls that wait for a reply, and those of them that were not sent yet.
        self._calls: dict[int, _Call] = {}
        self._queue: dict[int, _Call] = {}
        self._is_writing = False
        # One timer for all calls. It is due no later than the first deadline.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0

    def has_room(self) -> bool:
        # The default loop of Windows cannot watch a socket.
        return self._wire is None and not isinstance(self.loop, BaseProactorEventLoop)

    def add(self, wire: Wire) -> None:
        self._wire = wire
        self.loop.add_reader(wire.socket.fileno(), self._progress)

    def call(self, method: Method[Request, Any], request: Request) -> "_Call | None":
        if self._wire is None or self._wire.is_stale:
            return None
        return _Call(self, method.field, method.parts(request))

    async def exchange(self, call: "_Call") -> kv.Reply:
        number = next(self._numbers)
        if not self._queue:
            self.loop.call_soon(self._progress)
        self._calls[number] = self._queue[number] = call
        self._tick_by(call.deadline)
        try:
            reply = await call.outcome
        finally:
            del self._calls[number]
            self._queue.pop(number, None)
            if self.is_closed:
                self.close_unused()
        if isinstance(reply, Exception):
            raise reply
        return reply

    def close_unused(self) -> bool:
        if self._wire and not self._calls and (self.is_closed or self._wire.is_stale):
            self._end(self._wire, "it was closed")
        return self._wire is not None

    def _progress(self) -> None:
        """Receives and sends what the socket allows."""
        if not (wire := self._wire):
            return
        try:
            # Receive first. The node may have closed the connection while the loop was blocked.
            while (message := wire.receive(kv.Replies.FromString)) is not None:
                for reply in message.replies:
                    if call := self._calls.get(reply.number):
                        call.end(reply)
            wire.flush()
            while self._queue and not wire.unsent:
                wire.send(*self._next_frame())
            if self._calls:
                wire.keep_alive()
        except Broken as error:
            self._end(wire, str(error))
            return
        if wire.unsent and not self._is_writing:
            self.loop.add_writer(wire.socket.fileno(), self._progress)
        elif self._is_writing and not wire.unsent:
            self.loop.remove_writer(wire.socket.fileno())
        self._is_writing = bool(wire.unsent)

    def _next_frame(self) -> list[bytes]:
        parts: list[bytes] = []
        size = 0
        for number, call in list(self._queue.items()):
            # A large request gets a frame of its own, so that no frame exceeds the limit for messages.
            size += sum(map(len, call.content))
            if parts and size > _FRAME_BYTES:
                break
            del self._queue[number]
            if not call.outcome.done():
                parts += request_parts(number, call.deadline, call.field, call.content)
        return parts

    def _tick_by(self, deadline: float) -> None:
        if self._timer is None or deadline < self._timer_at:
            if self._timer:
                self._timer.cancel()
            now = time.monotonic()
            self._timer_at = min(deadline, now + _TICK)
            self._timer = self.loop.call_later(self._timer_at - now, self._tick)

    def _tick(self) -> None:
        self._timer, now = None, time.monotonic()
        self._progress()
        for call in self._calls.values():
            if call.deadline <= now:
                call.cancel()
            elif not call.outcome.done():
                self._tick_by(call.deadline)

    def _end(self, wire: Wire, why: str) -> None:
        self._wire, self._is_writing = None, False
        self.loop.remove_reader(wire.socket.fileno())
        self.loop.remove_writer(wire.socket.fileno())
        wire.socket.close()
        for number, call in self._calls.items():
            call.end(NotSent() if number in self._queue else Broken(why))
        self._queue.clear()


class _Call:
    def __init__(self, shared: SharedWire, field: int, content: list[bytes]) -> None:
        self._shared, self.field, self.content = shared, field, content
        # An error is a result, too. Otherwise, asyncio would log it as forgotten if the task is canceled meanwhile.
        self.outcome: asyncio.Future[kv.Reply | Exception] = shared.loop.create_future()

    def receive(self, deadline: float) -> Coroutine[Any, Any, kv.Reply]:
        self.deadline = deadline
        return self._shared.exchange(self)

    def end(self, outcome: kv.Reply | Exception) -> None:
        if not self.outcome.done():
            self.outcome.set_result(outcome)

    def cancel(self) -> None:
        self.end(Canceled())
