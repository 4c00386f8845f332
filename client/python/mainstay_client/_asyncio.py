"""The shell of the async client, on `grpc.aio`. It belongs to one event loop.

gRPC raises `CancelledError` also when only its call was canceled. So this module awaits a call only after it has
ended, and a `CancelledError` always means that the program has canceled its task.
"""

import asyncio
import contextlib
import contextvars
import weakref
from collections.abc import Callable
from typing import Any, Generic

import grpc
import grpc.aio

from ._shell import Canceled, Metadata, Method, NotSent, Options, Request, Response, Shell, Task, Work

# Some event loops accept no infinite delay.
_WAIT_MAX = 86_400.0


class AsyncShell(Shell):
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self._loop = loop

    def connect(self, target: str, credentials: grpc.ChannelCredentials | None, options: Options) -> "_Connection":
        if credentials is None:
            return _Connection(self._loop, grpc.aio.insecure_channel(target, options))
        return _Connection(self._loop, grpc.aio.secure_channel(target, credentials, options))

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
        return _Waiter(self._loop)

    def _start(self, name: str, work: Work, done: Callable[[], None], task: Task) -> None:
        # The task serves many calls, so it must not keep the context variables of the first one.
        running = contextvars.Context().run(self._loop.create_task, work(), name=name)
        running.add_done_callback(lambda _: done())
        task.cancel = running.cancel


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
    def __init__(self, loop: asyncio.AbstractEventLoop, channel: grpc.aio.Channel) -> None:
        self.is_closed = False
        self.loop = loop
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
