"""Lets many calls share one connection. Those that start together share a frame, and so the node commits them together.

Any thread can add a call, but only one uses the wire. So a canceled call never leaves it in the middle of a frame.
"""

import itertools
import time
from collections.abc import Callable

from ._shell import Canceled, NotSent, Waiter
from ._wire import Broken, Wire, request_parts
from .generated.mainstay.v1 import kv_pb2 as kv

# Size from which a frame takes no further requests.
_FRAME_BYTES = 256 << 10


class SharedWire:
    def __init__(self, wire: Wire, wake: Callable[[], object]) -> None:
        """`wake` must cause a call of `progress`."""
        self.wire, self.wake = wire, wake
        self.failure: str | None = None
        """Why the wire must be closed."""
        self.is_closing = self.is_awake = False
        self.numbers = itertools.count()
        # The calls that wait for a reply, and those of them that were not sent yet.
        self.calls: dict[int, SharedCall] = {}
        self.queue: dict[int, SharedCall] = {}

    @property
    def is_usable(self) -> bool:
        return self.failure is None and not self.wire.is_stale

    def progress(self) -> None:
        """Receives and sends what the socket allows. Call this also at each `TEND_INTERVAL`, until it has failed."""
        wire, self.is_awake = self.wire, False
        if not self.calls and (self.is_closing or wire.is_stale):
            self.fail("it is no longer needed")
            return
        try:
            # Receive first, because the node may have closed the connection.
            while (message := wire.receive(kv.Replies.FromString)) is not None:
                for reply in message.replies:
                    if call := self.calls.pop(reply.number, None):
                        call.end(reply)
            wire.flush()
            while self.queue and not wire.unsent:
                wire.send(*self._next_frame())
            if self.calls:
                wire.keep_alive()
        except Broken as error:
            self.fail(str(error))

    def fail(self, why: str) -> None:
        self.failure = self.failure or why
        for call in self.calls.copy().values():
            call.fail()

    def _next_frame(self) -> list[bytes]:
        parts: list[bytes] = []
        size = 0
        for number, call in self.queue.copy().items():
            # A large request gets a frame of its own, so that no frame exceeds the limit for messages.
            size += sum(map(len, call.content))
            if parts and size > _FRAME_BYTES:
                break
            if self.queue.pop(number, None):
                call.is_sent = True
                parts += request_parts(number, call.deadline, call.field, call.content)
        return parts


class SharedCall:
    def __init__(self, shared: SharedWire, waiter: Waiter, field: int, content: list[bytes]) -> None:
        self._shared, self._waiter, self.field, self.content = shared, waiter, field, content
        self.is_sent = False
        self._outcome: kv.Reply | Exception | None = None

    async def receive(self, deadline: float) -> kv.Reply:
        shared, self.deadline = self._shared, deadline
        number = next(shared.numbers)
        try:
            shared.calls[number] = shared.queue[number] = self
            if shared.failure is not None:
                self.fail()
            elif not shared.is_awake:
                shared.is_awake = True
                shared.wake()
            while self._outcome is None and (left := deadline - time.monotonic()) > 0:
                await self._waiter.wait(left)
        finally:
            shared.queue.pop(number, None)
            shared.calls.pop(number, None)
            if shared.is_closing:
                shared.wake()
        if isinstance(self._outcome, kv.Reply):
            return self._outcome
        raise self._outcome or Canceled

    def end(self, outcome: kv.Reply | Exception) -> None:
        if self._outcome is None:
            self._outcome = outcome
            self._waiter.wake()

    def fail(self) -> None:
        self.end(Broken(self._shared.failure) if self.is_sent else NotSent())

    def cancel(self) -> None:
        self.end(Canceled())
