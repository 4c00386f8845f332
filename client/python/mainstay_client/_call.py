"""The retry loop of all calls. It may send any call again, which is safe for writes because they carry a session."""

import math
import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import grpc

from ._errors import Error, Indeterminate, NotExecuted, can_retry, combine, from_status, unanswered
from ._node import Connection
from ._route import Primary, Route
from ._watchdog import Wait, Watchdog

PAUSE_MIN, _PAUSE_MAX = 0.02, 0.5
# No retry is sent with less time than this.
_CALL_TIME_MIN = 0.01

Request = TypeVar("Request")
Response = TypeVar("Response")


class Caller:
    """Sends the calls of a client."""

    def __init__(self, route: Route) -> None:
        self.route = route
        self.watchdog = Watchdog(route)

    def at_primary(
        self,
        deadline: float,
        call: Callable[["Attempt"], Response],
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
                primary = self.route.primary(deadline, is_canceled)
            except Error as error:
                raise combine(failed, error) from None
            if primary.term > term:
                term, longest, pause = primary.term, 0.0, 0.0
            begun = time.monotonic()
            # An attempt that times out would make the outcome unknown, although so far the call was not executed.
            needed = max(2 * longest if isinstance(failed, NotExecuted) else 0, _CALL_TIME_MIN)
            if failed is not None and deadline - begun < needed:
                raise failed
            try:
                return call(Attempt(self, primary, primary.node.connection(), deadline, writes, unknown))
            except Error as error:
                unknown += isinstance(error, Indeterminate)
                failed = combine(failed, error)
                if not can_retry(error) or time.monotonic() >= deadline:
                    raise failed from None
            longest = max(longest, time.monotonic() - begun)
            pause = min(max(2 * pause, PAUSE_MIN), _PAUSE_MAX)
            time.sleep(max(min(random.uniform(pause / 10, pause), deadline - time.monotonic()), 0))


@dataclass
class Attempt:
    """One attempt of a call."""

    caller: Caller
    primary: Primary
    connection: Connection
    deadline: float
    writes: bool
    unanswered: int
    """Number of earlier attempts whose outcome is unknown."""

    def send(self, method: "grpc.UnaryUnaryMultiCallable[Request, Response]", request: Request) -> Response:
        timeout = max(self.deadline - time.monotonic(), 0)
        # Only closing the connection cancels a blocking call. A future would need twice the processor time.
        return self.wait(lambda: method(request, timeout, self.primary.metadata), self.connection.close, math.inf)

    def open(
        self, method: "grpc.UnaryStreamMultiCallable[Request, Response]", request: Request
    ) -> "tuple[Stream[Response], Response]":
        """Starts a stream, and waits for its first response. Every scan and every watch has one."""
        # A deadline of gRPC would apply to the whole stream.
        call = self.wait(lambda: method(request, None, self.primary.metadata), self.connection.close, math.inf)
        stream: Stream[Response] = Stream(self, call)
        first = stream.next(self.deadline)
        if first is None:
            raise NotExecuted(f"{self.primary.node.endpoint} has ended the stream without a response", "BROKEN")
        return stream, first

    def wait(self, receive: Callable[[], Response], cancel: Callable[[], object], deadline: float) -> Response:
        """Runs a blocking step of gRPC, which the watchdog may cancel. Converts its errors."""
        endpoint, wait = self.primary.node.endpoint, Wait(self.primary, cancel, deadline, time.monotonic())
        try:
            with self.caller.watchdog.watching(wait):
                return receive()
        except grpc.RpcError as status:
            if status.code() == grpc.StatusCode.CANCELLED and self.connection.is_closed:
                what = f"{endpoint} has not answered, and the client was closed or has found a newer primary"
                error = unanswered(what, "BROKEN", writes=self.writes)
            else:
                error = from_status(endpoint, status, writes=self.writes)
        except ValueError:
            # gRPC refuses to start a call on a closed channel.
            if not self.connection.is_closed:
                raise
            error = NotExecuted(f"the connection to {endpoint} was closed", "UNREACHABLE")
        self.caller.route.failed(self.primary, error)
        raise error


@dataclass
class Stream(Generic[Response]):
    """The responses of a streaming call. gRPC cancels it when nothing refers to it any more."""

    attempt: Attempt
    call: Any
    is_interrupted: bool = False

    def next(self, deadline: float) -> Response | None:
        """Returns the next response, or `None` at the end."""
        if self.is_interrupted:
            # After Ctrl-C, gRPC may hold a response that it would never return.
            raise NotExecuted("the stream was interrupted", "BROKEN")
        self.is_interrupted = True
        response: Response | None = self.attempt.wait(lambda: next(self.call, None), self.close, deadline)
        self.is_interrupted = False
        return response

    def close(self) -> None:
        self.call.cancel()
