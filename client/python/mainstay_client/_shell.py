"""What the rules of the client need from the outside: connections, waits and background tasks.

The rules are coroutines that await only a `Shell`. `_asyncio` suspends them, and `_threads` blocks instead.

A signal handler or a destructor can start a call in the middle of another one on the same thread. So a call never takes
a mutex: it shares state through single operations on attributes, lists, sets and dicts, and waits only for a `Signal`.
"""

import functools
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Hashable
from dataclasses import dataclass
from typing import Any, Generic, Protocol, TypeVar

import grpc

from . import _gevent
from ._wire import Wire
from .generated.mainstay.v1 import kv_pb2 as kv

FINISH_TIMEOUT = 4.0
"""Seconds to wait for background tasks before the client closes, or before the process forks."""

Request = TypeVar("Request")
Response = TypeVar("Response")
Received = TypeVar("Received", covariant=True)
Result = TypeVar("Result")

Metadata = tuple[tuple[str, str], ...]
Options = list[tuple[str, int | str]]
Work = Callable[[], Coroutine[Any, Any, None]]


@functools.cache
def keep_grpc_running() -> grpc.Channel:
    """After its last channel, gRPC shuts down on another thread. A child that is forked meanwhile cannot start it."""
    if _gevent.is_in_use():
        _gevent.prepare()
    # It has no calls, so it never connects.
    return grpc.insecure_channel("unused.invalid:1")


class Canceled(Exception):
    """The client itself has canceled the call, or closed its connection."""


class NotSent(Exception):
    """The connection was closed before the call started."""


@dataclass(frozen=True, eq=False)
class Method(Generic[Request, Response]):
    path: str
    encode: Callable[[Request], bytes]
    decode: Callable[[bytes], Response]
    is_stream: bool = False
    field: int = 0
    """The number of its field in the `Request` of a pipeline, if it has one."""

    def parts(self, request: Request) -> list[bytes]:
        """Encodes a request, unless it is a list of encoded parts."""
        return request if isinstance(request, list) else [self.encode(request)]


class Pending(Protocol[Received]):
    """A call, over gRPC or as a frame."""

    async def receive(self, deadline: float) -> Received | None:
        """Returns a response, or `None` after a stream. Raises `grpc.RpcError`, `Broken`, `Canceled` or `NotSent`.

        The watchdog cancels the call at the deadline. A shell needs it only where that task may be unable to run.
        """

    def cancel(self) -> None:
        """Ends the call. That may close its connection."""


class Call(Pending[Received], Protocol):
    """A call of gRPC. A stream is canceled when nothing refers to it any more."""

    async def headers(self) -> Any:
        """Returns the names and values of the response's headers, after `receive`."""


class Connection(Protocol):
    """A channel of gRPC. It connects when it is first used, and closes when nothing refers to it any more."""

    is_closed: bool

    def call(
        self, method: Method[Request, Response], request: Request, timeout: float | None, metadata: Metadata
    ) -> Call[Response]:
        """Prepares a call, which starts with its first `receive`."""

    async def close(self) -> None:
        """Cancels all calls."""


class Pool(Protocol):
    """The connections with frames to one node."""

    is_closed: bool

    def has_room(self) -> bool:
        """Whether it can use another connection."""

    def add(self, wire: Wire) -> None: ...

    def call(self, method: Method[Request, Any], request: Request) -> Pending[kv.Reply] | None:
        """Prepares a call if a connection is ready for it. Its `receive` must follow at once."""

    def tend(self) -> bool:
        """Closes the idle connections that are stale, or all if the pool is closed. Returns whether any are left."""


class Waiter(Protocol):
    """Serves for one wait."""

    async def wait(self, timeout: float) -> None:
        """Returns after `wake`, even if that came first, or after the timeout."""

    def wake(self) -> None: ...


class Signal:
    """Lets tasks wait until some state has changed."""

    def __init__(self, shell: "Shell") -> None:
        self._shell = shell
        self._waiters: set[Waiter] = set()

    def notify(self) -> None:
        """Call this after each change of the state."""
        for waiter in self._waiters.copy():
            waiter.wake()

    async def wait(self, check: Callable[[], object], timeout: float) -> bool:
        """Waits until the check is true. Returns `False` after the timeout."""
        deadline = time.monotonic() + timeout
        while True:
            waiter = self._shell.waiter()
            try:
                self._waiters.add(waiter)
                if check():
                    return True
                if (left := deadline - time.monotonic()) <= 0:
                    return False
                await waiter.wait(left)
            finally:
                self._waiters.discard(waiter)


class Task:
    """Work in the background."""

    def __init__(self, shell: "Shell") -> None:
        self.is_done = False
        self.changed = Signal(shell)
        self.cancel: Callable[[], object] = lambda: None
        """Stops the work early if the shell can do that. A thread cannot be stopped."""

    async def join(self, timeout: float) -> bool:
        return await self.changed.wait(lambda: self.is_done, timeout)


class Shell(ABC):
    """Does the I/O of one client in one process."""

    def __init__(self) -> None:
        self._tasks: dict[Hashable, Task] = {}

    @abstractmethod
    def connect(self, target: str, credentials: grpc.ChannelCredentials | None, options: Options) -> Connection: ...

    @abstractmethod
    def pool(self) -> Pool: ...

    @abstractmethod
    async def run_blocking(self, function: Callable[[], Result]) -> Result | None:
        """Calls a function that blocks its thread. Returns `None` if there is no thread for it."""

    @abstractmethod
    async def exchange(self, host: str, port: int, request: bytes, timeout: float) -> bytes:
        """Sends bytes over TCP, and returns the start of the response. Returns nothing if that fails."""

    @abstractmethod
    def waiter(self) -> Waiter: ...

    @abstractmethod
    def _start(self, name: str, work: Work, done: Callable[[], None], task: Task) -> None:
        """Runs the work in the background, and calls `done` however it ends."""

    def lane(self) -> int:
        """Calls share a connection only within one lane."""
        return 0

    async def sleep(self, seconds: float) -> None:
        await self.waiter().wait(seconds)

    def spawn(self, name: str, key: Hashable, work: Work) -> Task:
        """Starts a task, unless one with this key is running. Raises `NeverRetry` while the interpreter exits."""
        if running := self._tasks.get(key):
            return running
        task = Task(self)

        def done() -> None:
            if self._tasks.get(key) is task:
                self._tasks.pop(key, None)
            task.is_done = True
            task.changed.notify()

        try:
            if (running := self._tasks.setdefault(key, task)) is task:
                self._start(f"mainstay-{name}", work, done, task)
        except BaseException:
            done()
            raise
        return running

    async def finish(self) -> None:
        """Waits for the tasks. They end by themselves when the client is closed."""
        deadline = time.monotonic() + FINISH_TIMEOUT
        for task in self._tasks.copy().values():
            if not await task.join(deadline - time.monotonic()):
                task.cancel()
