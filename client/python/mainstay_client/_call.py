"""The retry loop of all calls. It may send any call again, which is safe for writes because they carry a session."""

import math
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Generic, cast

import grpc

from ._errors import (
    Error,
    Indeterminate,
    NeverRetry,
    NotExecuted,
    can_retry,
    combine,
    from_detail,
    from_status,
    unanswered,
)
from ._frames import Frames
from ._route import Primary, Route
from ._shell import Call, Canceled, Method, NotSent, Pending, Request, Response, Shell, Signal
from ._watchdog import Wait, Watchdog
from ._wire import Broken

PAUSE_MIN, _PAUSE_MAX = 0.02, 0.5
# No retry is sent with less time than this.
CALL_TIME_MIN = 0.01


class Caller:
    """Sends the calls of a client."""

    def __init__(self, shell: Shell, route: Route) -> None:
        self.shell = shell
        self.route = route
        self.watchdog = Watchdog(shell, route)
        self._frames: Frames | None = None

    def frames(self, primary: Primary) -> Frames:
        """Starts from scratch whenever the route has looked for the primary. Its address may lead elsewhere by then."""
        frames = self._frames
        if frames is None or not frames.serves(primary):
            if frames:
                frames.close()
            frames = self._frames = Frames(self.shell, self.route, primary)
        return frames

    async def at_primary(
        self,
        deadline: float,
        call: Callable[["Attempt"], Awaitable[Response]],
        *,
        writes: bool = False,
        is_canceled: Callable[[], bool] = lambda: False,
    ) -> Response:
        """Sends a call to the primary. Retries it until it succeeds, cannot succeed, or times out."""
        failed: Error | None = None
        unknown = 0
        # The newest term, and the longest attempt and the longest pause at its primary.
        term, longest, pause = (-1, -1), 0.0, 0.0
        while True:
            try:
                primary = await self.route.primary(deadline, is_canceled)
            except Error as error:
                raise combine(failed, error) from None
            if primary.term > term:
                term, longest, pause = primary.term, 0.0, 0.0
            begun = time.monotonic()
            # An attempt that times out would make the outcome unknown, although so far the call was not executed.
            needed = max(2 * longest if isinstance(failed, NotExecuted) else 0, CALL_TIME_MIN)
            if failed is not None and deadline - begun < needed:
                raise failed
            try:
                return await call(Attempt(self, primary, deadline, writes, unknown))
            except Error as error:
                unknown += isinstance(error, Indeterminate)
                failed = combine(failed, error)
                if not can_retry(error) or time.monotonic() >= deadline:
                    raise failed from None
            longest = max(longest, time.monotonic() - begun)
            pause = min(max(2 * pause, PAUSE_MIN), _PAUSE_MAX)
            await self.shell.sleep(min(random.uniform(pause / 10, pause), deadline - time.monotonic()))


@dataclass(slots=True)
class Attempt:
    """One attempt of a call."""

    caller: Caller
    primary: Primary
    deadline: float
    writes: bool
    unanswered: int
    """Number of earlier attempts whose outcome is unknown."""

    @property
    def timeline(self) -> int:
        return self.primary.term[0]

    def check_timeline(self, timeline: int | None) -> None:
        """The LSNs and versions that a transaction has read mean nothing in another timeline."""
        if timeline not in (None, self.timeline):
            raise NeverRetry("the cluster has started a new timeline during the transaction", "CLUSTER_CHANGED")

    async def send(self, method: Method[Request, Response], request: Request) -> Response:
        if method.field and (framed := self.caller.frames(self.primary).call(method, request)):
            reply = await self.receive(framed, self.deadline)
            assert reply is not None
            kind = reply.WhichOneof("reply")
            if kind in ("get", "write"):
                return cast(Response, getattr(reply, kind))
            error = from_detail(reply.error.message, reply.error)
            self.caller.route.failed(self.primary, error)
            raise error
        timeout = max(self.deadline - time.monotonic(), 0)
        call = self.primary.node.connection().call(method, request, timeout, self.primary.metadata)
        response = await self.receive(call, math.inf)
        assert response is not None
        return response

    async def open(self, method: Method[Request, Response], request: Request) -> "tuple[Stream[Response], Response]":
        """Starts a stream, and waits for its first response. Every scan and every watch has one."""
        # A deadline of gRPC would apply to the whole stream.
        stream = Stream(self, self.primary.node.connection().call(method, request, None, self.primary.metadata))
        first = await stream.next(self.deadline)
        if first is None:
            raise NotExecuted(f"{self.primary.node.endpoint} has ended the stream without a response", "BROKEN")
        return stream, first

    async def receive(self, call: Pending[Response], deadline: float) -> Response | None:
        """Waits for a response, unless the watchdog cancels the call. Converts the errors."""
        endpoint, wait = self.primary.node.endpoint, Wait(self.primary, call.cancel, deadline, time.monotonic())
        try:
            self.caller.watchdog.add(wait)
            return await call.receive(deadline)
        except grpc.RpcError as status:
            error = from_status(endpoint, status, writes=self.writes)
        except Broken as why:
            self.primary.node.pause_frames()
            what = f"the connection to {endpoint} broke before the response: {why}"
            error = unanswered(what, "BROKEN", writes=self.writes)
        except NotSent:
            error = NotExecuted(f"the connection to {endpoint} was closed", "UNREACHABLE")
        except Canceled:
            if time.monotonic() < deadline:
                # This says nothing about the node. If it was replaced, the route knows that already.
                what = f"{endpoint} has not answered, and the client was closed or has found a newer primary"
                raise unanswered(what, "BROKEN", writes=self.writes) from None
            error = unanswered(f"{endpoint} did not answer in time", "TIMEOUT", writes=self.writes)
        finally:
            self.caller.watchdog.remove(wait)
        self.caller.route.failed(self.primary, error)
        raise error


@dataclass
class Stream(Generic[Response]):
    """The responses of a streaming call. It ends when nothing refers to it any more."""

    attempt: Attempt
    call: Call[Response]
    is_interrupted: bool = False

    async def next(self, deadline: float) -> Response | None:
        """Returns the next response, or `None` at the end."""
        if self.is_interrupted:
            raise NotExecuted("the stream was interrupted", "BROKEN")
        try:
            return await self.attempt.receive(self.call, deadline)
        except BaseException:
            # After Ctrl-C or the cancellation of a task, gRPC may hold a response that it would never return.
            self.is_interrupted = True
            self.close()
            raise

    def close(self) -> None:
        self.call.cancel()


class Turns:
    """Lets the readers of a scan or a watch take turns. Otherwise, they would get responses twice."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._changed = Signal(shell)
        # `setdefault` takes the turn in one operation.
        self._reader: dict[None, object] = {}

    async def run(self, read: Callable[[], Awaitable[Response]], deadline: float = math.inf) -> Response | None:
        """Returns `None` if this reader does not get its turn before the deadline."""
        if self._reader and self._shell.lane():
            # The turn may be that of the interrupted call, which cannot go on.
            raise RuntimeError("this scan or watch is being read; a signal handler or a destructor needs its own")
        me = object()

        def is_mine() -> bool:
            return self._reader.setdefault(None, me) is me

        try:
            if is_mine() or await self._changed.wait(is_mine, deadline - time.monotonic()):
                return await read()
            return None
        finally:
            if self._reader.get(None) is me:
                self._reader.clear()
                self._changed.notify()
