"""The shell of the async client, on `grpc.aio`. It belongs to one event loop.

gRPC raises `CancelledError` also when only its call was canceled. So this module awaits a call only after it has
ended, and a `CancelledError` always means that the program has canceled its task.
"""

import asyncio
import contextlib
import contextvars
import gc
import os
import threading
import time
import weakref
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Generic

import grpc
import grpc.aio

from ._asyncio_frames import AsyncPool
from ._shell import (
    Canceled,
    Metadata,
    Method,
    NotSent,
    Options,
    Request,
    Response,
    Result,
    Shell,
    Task,
    Work,
    keep_grpc_running,
)

# Some event loops accept no infinite delay.
_WAIT_MAX = 86_400.0
# gRPC reports the end of a canceled call to its loop a moment later, and logs an error if the loop is closed by then.
_LINGER = 0.02
# Time for the thread of `grpc.aio` to end before a fork.
_POLLER_TIMEOUT = 0.5

# Whether this process, or one before it, was forked while it had connections of `grpc.aio`.
_is_orphaned = _is_orphaning = False


class AsyncShell(Shell):
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self.loop = loop
        self.canceled_at = -_LINGER
        self._until_loop_end: AsyncGenerator[None, None] | None = None

    def at_loop_end(self, work: Work) -> None:
        """Runs the work at the end of `asyncio.run`, unless `finish` comes first.

        That function closes all generators after it has canceled all tasks. A task would show up in programs.
        """

        async def wait() -> AsyncGenerator[None, None]:
            try:
                yield
            finally:
                if self._until_loop_end:
                    self._until_loop_end = None
                    await work()

        self._until_loop_end = wait()
        with contextlib.suppress(StopIteration):
            self._until_loop_end.asend(None).send(None)

    def connect(self, target: str, credentials: grpc.ChannelCredentials | None, options: Options) -> "_Connection":
        keep_grpc_running()
        if credentials is None:
            return _Connection(self, grpc.aio.insecure_channel(target, options))
        return _Connection(self, grpc.aio.secure_channel(target, credentials, options))

    def pool(self) -> AsyncPool:
        return AsyncPool(self, self.loop)

    async def run_blocking(self, function: Callable[[], Result]) -> Result | None:
        # The threads of the loop's own pool may all be busy, and would outlive the client.
        thread = ThreadPoolExecutor(1, "mainstay-connect")
        try:
            return await self.loop.run_in_executor(thread, function)
        except RuntimeError:
            # No pool takes work after the main thread has ended.
            return None
        finally:
            thread.shutdown(wait=False)

    async def exchange(self, host: str, port: int, request: bytes, timeout: float) -> bytes:
        async def exchange() -> bytes:
            reader, writer = await asyncio.open_connection(host, port)
            with contextlib.closing(writer):
                writer.write(request)
                return await reader.read(256)

        try:
            return await asyncio.wait_for(exchange(), timeout)
        except (OSError, UnicodeError, asyncio.TimeoutError):
            return b""

    def waiter(self) -> "_Waiter":
        return _Waiter(self.loop)

    def _start(self, name: str, work: Work, done: Callable[[], None], task: Task) -> None:
        # The task serves many calls, so it must not keep the context variables of the first one.
        running = contextvars.Context().run(self.loop.create_task, work(), name=name)
        running.add_done_callback(lambda _: done())
        task.cancel = running.cancel

    async def finish(self) -> None:
        if waiting := self._until_loop_end:
            self._until_loop_end = None
            await waiting.aclose()
        await super().finish()
        await asyncio.sleep(self.canceled_at + _LINGER - time.monotonic())


class _Waiter:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.woken: asyncio.Future[None] = loop.create_future()

    async def wait(self, timeout: float) -> None:
        timer = self._loop.call_later(min(timeout, _WAIT_MAX), self.wake)
        try:
            await self.woken
        finally:
            timer.cancel()

    def wake(self, *_: object) -> None:
        if not self.woken.done():
            self.woken.set_result(None)


class _Connection:
    def __init__(self, shell: AsyncShell, channel: grpc.aio.Channel) -> None:
        self.is_closed = False
        self.shell, self.loop = shell, shell.loop
        self._channel = channel
        self._stubs: dict[Method[Any, Any], Any] = {}
        # Older versions of gRPC do not cancel a stream when its channel closes.
        self._streams: weakref.WeakSet[_Stream[Any]] = weakref.WeakSet()

    def call(
        self, method: Method[Request, Response], request: Request, timeout: float | None, metadata: Metadata
    ) -> "_Call[Response]":
        def start() -> Any:
            if self.is_closed:
                raise NotSent
            if method not in self._stubs:
                create = self._channel.unary_stream if method.is_stream else self._channel.unary_unary
                self._stubs[method] = create(method.path, method.encode, method.decode)
            return self._stubs[method](request, timeout=timeout, metadata=metadata)

        if not method.is_stream:
            return _Call(self, start)
        stream: _Stream[Response] = _Stream(self, start)
        self._streams.add(stream)
        return stream

    async def close(self) -> None:
        self.is_closed = True
        for stream in list(self._streams):
            stream.cancel()
        await self._channel.close(None)


class _Call(Generic[Response]):
    def __init__(self, connection: _Connection, start: Callable[[], Any]) -> None:
        self._connection, self._start = connection, start
        self._call: Any = None
        self._is_canceled = False

    async def receive(self, deadline: float) -> Response | None:
        call = self._call = self._start()
        await self._until_done(call)
        if (code := await call.code()) == grpc.StatusCode.OK:
            return self._decoded(await call)
        if code == grpc.StatusCode.CANCELLED and (self._is_canceled or self._connection.is_closed):
            raise Canceled
        raise grpc.aio.AioRpcError(code, grpc.aio.Metadata(), await call.trailing_metadata(), await call.details())

    async def _until_done(self, pending: Any) -> None:
        waiter = _Waiter(self._connection.loop)
        pending.add_done_callback(waiter.wake)
        try:
            await waiter.woken
        except asyncio.CancelledError:
            self._call.cancel()
            pending.cancel()
            raise
        finally:
            if self._call.cancelled():
                self._connection.shell.canceled_at = time.monotonic()

    def _decoded(self, response: Response | None) -> Response:
        """gRPC only logs a response that it cannot decode."""
        if response is None:
            empty = grpc.aio.Metadata()
            raise grpc.aio.AioRpcError(grpc.StatusCode.INTERNAL, empty, empty, "the response is malformed")
        return response

    async def headers(self) -> Any:
        return await self._call.initial_metadata() or ()

    def cancel(self) -> None:
        self._is_canceled = True
        if self._call is not None and not self._call.done():
            self._connection.shell.canceled_at = time.monotonic()
            # The garbage collector can get here on any thread, and after the end of the loop.
            with contextlib.suppress(RuntimeError):
                self._connection.loop.call_soon_threadsafe(self._call.cancel)


class _Stream(_Call[Response]):
    async def receive(self, deadline: float) -> Response | None:
        if self._call is None:
            self._call = self._start()
        read = self._connection.loop.create_task(self._call.read(), name="mainstay-read")
        # If this task is canceled meanwhile, asyncio would log the error of the read as forgotten.
        read.add_done_callback(lambda read: read.cancelled() or read.exception())
        await self._until_done(read)
        if read.cancelled():
            raise Canceled
        return None if read.result() is grpc.aio.EOF else self._decoded(read.result())

    def __del__(self) -> None:
        self.cancel()


def check_fork() -> None:
    """The child of a fork lacks the thread that `grpc.aio` has for all its connections. It would hang or crash."""
    if _is_orphaned:
        raise RuntimeError(
            "this process was forked while its parent used grpc.aio, so AsyncClient cannot work in it; fork before or "
            'after asyncio.run, or start the process with "spawn"'
        )


def _pollers() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if "_poll_wrapper" in thread.name]


def _before_fork() -> None:
    global _is_orphaning
    if _pollers():
        # The thread ends with the last object of a call, and gRPC keeps those in cycles.
        gc.collect()
    for poller in _pollers():
        poller.join(_POLLER_TIMEOUT)
    _is_orphaning = bool(_pollers())


def _after_fork_in_child() -> None:
    global _is_orphaned
    _is_orphaned |= _is_orphaning


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child)
