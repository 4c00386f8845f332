"""The shell of the blocking client. Its coroutines never suspend, and its tasks are threads.

It also deals with what can happen to a thread: a call that interrupts another one, a fork, and the exit of the
interpreter.
"""

import contextlib
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from typing import Any, Generic, TypeVar

import grpc

from . import _gevent
from ._errors import NeverRetry
from ._shell import (
    FINISH_TIMEOUT,
    Canceled,
    Metadata,
    Method,
    NotSent,
    Options,
    Request,
    Response,
    Shell,
    Signal,
    Task,
    Work,
    keep_grpc_running,
)
from ._thread_frames import ThreadPool

T = TypeVar("T")

# A signal can reach another thread, and the main thread runs its handler only when it wakes up.
_SIGNAL_INTERVAL = 0.1
_FORK_INTERVAL = 0.005

# For each thread in a call: the number of calls that it has interrupted.
_DEPTHS: dict[int, int] = {}
# The threads of tasks, those of them that may be using gRPC, and the threads that want to fork.
_BACKGROUND: set[int] = set()
_BUSY: set[int] = set()
_FORKING: set[int] = set()


def run(call: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine of the rules to its end."""
    thread = threading.get_ident()
    outer = _DEPTHS.get(thread)
    try:
        _DEPTHS[thread] = 0 if outer is None else outer + 1
        call.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    finally:
        if outer is None:
            _DEPTHS.pop(thread, None)
        else:
            _DEPTHS[thread] = outer
    raise AssertionError("the rules have awaited something other than their shell")


def _lane() -> int:
    """An interrupted call may hold a mutex of its channel, so the call that interrupts it needs another one."""
    return _DEPTHS.get(threading.get_ident(), 0)


def _exiting() -> NeverRetry:
    text = "the interpreter is exiting, and this call needs a thread or a new connection; make the call earlier"
    return NeverRetry(text, "CLOSED")


class ThreadShell(Shell):
    def connect(self, target: str, credentials: grpc.ChannelCredentials | None, options: Options) -> "_Connection":
        def channel() -> grpc.Channel:
            if credentials is None:
                return grpc.insecure_channel(target, options)
            return grpc.secure_channel(target, credentials, options)

        if sys.is_finalizing():
            raise _exiting()
        keep_grpc_running()
        return _Connection(self, channel)

    def pool(self) -> ThreadPool:
        return ThreadPool(self, _idle)

    async def run_blocking(self, function: Callable[[], T]) -> T:
        return function()

    async def exchange(self, host: str, port: int, request: bytes, timeout: float) -> bytes:
        try:
            with socket.create_connection((host, port), timeout) as connection:
                connection.sendall(request)
                return connection.recv(256)
        except (OSError, UnicodeError):
            return b""

    def waiter(self) -> "_Waiter":
        return _Waiter()

    def lane(self) -> int:
        return _lane()

    def _start(self, name: str, work: Work, done: Callable[[], None], task: Task) -> None:
        def main(process: int) -> None:
            thread = threading.get_ident()
            _BACKGROUND.add(thread)
            try:
                _resume(thread, process)
                run(work())
            finally:
                done()
                _BUSY.discard(thread)
                _BACKGROUND.discard(thread)

        # Before Python 3.12, `start` would wait forever.
        if sys.is_finalizing():
            raise _exiting()
        try:
            threading.Thread(target=main, args=(os.getpid(),), name=name, daemon=True).start()
        except RuntimeError as error:
            if "shutdown" in str(error):
                raise _exiting() from None
            raise

    async def finish(self) -> None:
        if not sys.is_finalizing():
            await super().finish()


class _Waiter:
    def __init__(self) -> None:
        self._woken = threading.Lock()
        self._woken.acquire()

    async def wait(self, timeout: float) -> None:
        deadline = time.monotonic() + timeout
        step = threading.TIMEOUT_MAX if threading.get_ident() in _BACKGROUND else _SIGNAL_INTERVAL
        with _idle():
            while (left := deadline - time.monotonic()) > 0 and not self._woken.acquire(timeout=min(left, step)):
                pass

    def wake(self) -> None:
        # It may have been woken before.
        with contextlib.suppress(RuntimeError):
            self._woken.release()


class _Connection:
    def __init__(self, shell: Shell, channel: Callable[[], grpc.Channel]) -> None:
        self.is_closed = False
        self.has_gevent = _gevent.is_in_use()
        self.shell = shell
        if self.has_gevent:
            _gevent.prepare()
        self._channel = channel()
        # The exiting interpreter stops threads that may hold a mutex of that channel, and cannot create another one.
        self._for_exit = None if self.has_gevent else channel()
        self._stubs: dict[Method[Any, Any], Any] = {}

    def call(
        self, method: Method[Request, Response], request: Request, timeout: float | None, metadata: Metadata
    ) -> "_Unary[Response] | _Stream[Response]":
        kind = _Stream if method.is_stream else _Unary
        return kind(self, method, (request, timeout, metadata))

    def stub(self, method: Method[Any, Any]) -> Any:
        if sys.is_finalizing():
            if method.is_stream or self._for_exit is None:
                raise _exiting()
            return self._for_exit.unary_unary(method.path, method.encode, method.decode)
        if method not in self._stubs:
            create = self._channel.unary_stream if method.is_stream else self._channel.unary_unary
            self._stubs[method] = create(method.path, method.encode, method.decode)
        return self._stubs[method]

    def converted(self, error: grpc.RpcError | ValueError) -> Exception:
        if isinstance(error, ValueError):
            # gRPC refuses to start a call on a closed channel.
            return NotSent() if self.is_closed else error
        return Canceled() if self.is_closed and error.code() == grpc.StatusCode.CANCELLED else error

    async def close(self) -> None:
        self.abort()

    def abort(self) -> None:
        async def close() -> None:
            self._channel.close()
            if self._for_exit is not None:
                self._for_exit.close()

        self.is_closed = True
        if _lane() == 0 and not sys.is_finalizing():
            run(close())
        else:
            # Closing waits for a thread of gRPC, which may need the mutex of the interrupted call.
            with contextlib.suppress(NeverRetry):
                self.shell.spawn("close", self, close)


class _Unary(Generic[Response]):
    def __init__(self, connection: _Connection, method: Method[Any, Response], arguments: tuple[Any, ...]) -> None:
        self._connection, self._method, self._arguments = connection, method, arguments
        self._call: Any = None

    async def receive(self, deadline: float) -> Response:
        response: Response
        try:
            stub = self._connection.stub(self._method)
            if not self._connection.has_gevent:
                response, self._call = stub.with_call(*self._arguments)
                return response
            # A blocking call would occupy a thread of gevent's pool, and the search for a primary might get none.
            self._call = stub.future(*self._arguments)
            try:
                response = self._call.result()
            finally:
                self._call.cancel()
            return response
        except (grpc.RpcError, ValueError) as error:
            raise self._connection.converted(error) from None

    async def headers(self) -> Any:
        return self._call.initial_metadata() or ()

    def cancel(self) -> None:
        # Only closing the connection cancels a blocking call. A future would need twice the processor time.
        self._connection.abort()


class _Stream(Generic[Response]):
    """A stream depends on a thread of gRPC, which may wait for a mutex that an interrupted call holds.

    So a call that may have interrupted another one lets a task touch the stream, and can give up waiting for that task.
    """

    def __init__(self, connection: _Connection, method: Method[Any, Response], arguments: tuple[Any, ...]) -> None:
        self._connection, self._method, self._arguments = connection, method, arguments
        # At most one call. Whichever thread pops it also runs its destructor.
        self._open: list[Any] = []
        self._lane = _lane()
        self._is_canceled = False
        self._changed = Signal(connection.shell)

    async def receive(self, deadline: float) -> Response | None:
        if sys.is_finalizing():
            raise _exiting()
        if _lane() == 0:
            return self._receive()
        if _lane() > self._lane:
            # The rules open the stream again, on a connection of this lane.
            raise Canceled
        result: Future[Response | None] = Future()

        async def receive() -> None:
            try:
                result.set_result(self._receive())
            except Exception as error:
                result.set_exception(error)
            self._changed.notify()

        self._connection.shell.spawn("receive", result, receive)
        await self._changed.wait(lambda: result.done() or self._is_canceled, deadline - time.monotonic())
        if not result.done():
            raise Canceled
        return result.result()

    def _receive(self) -> Response | None:
        try:
            if not self._open and not self._is_canceled:
                self._open.append(self._connection.stub(self._method)(*self._arguments))
            calls = self._open.copy()
            if self._is_canceled:
                self.cancel()
                raise Canceled
            # A watch can be silent forever, so a fork cannot wait for it.
            with _idle():
                response: Response | None = next(calls[0], None)
            return response
        except (grpc.RpcError, ValueError) as error:
            raise (Canceled() if self._is_canceled else self._connection.converted(error)) from None

    async def headers(self) -> Any:
        return self._open[0].initial_metadata() or ()

    def cancel(self) -> None:
        calls = self._open

        async def cancel() -> None:
            with contextlib.suppress(IndexError):
                calls.pop().cancel()

        self._is_canceled = True
        self._changed.notify()
        if not calls or sys.is_finalizing():
            return
        if threading.get_ident() in _DEPTHS and not self._connection.has_gevent:
            with contextlib.suppress(NeverRetry):
                self._connection.shell.spawn("cancel", object(), cancel)
                return
        run(cancel())

    def __del__(self) -> None:
        self.cancel()


@contextlib.contextmanager
def _idle() -> Iterator[None]:
    """Lets the process fork while the thread of a task waits."""
    thread = threading.get_ident()
    if thread not in _BACKGROUND:
        yield
        return
    process = os.getpid()
    _BUSY.discard(thread)
    try:
        yield
    finally:
        _resume(thread, process)


def _resume(thread: int, process: int) -> None:
    while True:
        if process != os.getpid():
            # A greenlet survives a fork, but its connections and leases belong to the parent.
            threading.Event().wait()
        _BUSY.add(thread)
        if not _FORKING:
            return
        _BUSY.discard(thread)
        time.sleep(_FORK_INTERVAL)


def _before_fork() -> None:
    """gRPC can crash if a process forks during a call. A program controls its own calls, but not those of the tasks."""
    _FORKING.add(threading.get_ident())
    deadline = time.monotonic() + FINISH_TIMEOUT
    while _BUSY and time.monotonic() < deadline:
        time.sleep(_FORK_INTERVAL)


def _after_fork_in_parent() -> None:
    _FORKING.discard(threading.get_ident())


def _after_fork_in_child() -> None:
    # New threads can get the numbers of the parent's threads.
    for threads in (_FORKING, _BUSY, _BACKGROUND, _DEPTHS):
        threads.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
