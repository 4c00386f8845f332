"""Gives `AsyncClient` the interface of `Client`, so that the same tests run for both."""

import asyncio
import contextlib
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from nodes import until

from mainstay_client import AsyncClient, AsyncLease, AsyncLock, AsyncTransaction


@contextlib.contextmanager
def event_loop() -> Iterator[Callable[..., Any]]:
    """Yields a constructor. In the end, no task may be left, and the loop must have nothing to complain about."""
    loop = asyncio.new_event_loop()
    complaints: list[object] = []
    loop.set_exception_handler(lambda _, context: complaints.append(context))
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    try:
        yield lambda *args, **options: _Bridge(loop, AsyncClient(*args, **options))
        until(lambda: not asyncio.all_tasks(loop))
    finally:
        # The loop stays open, because gRPC may still report the end of a canceled call to it.
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
    assert complaints == []


class _Bridge:
    def __init__(self, loop: asyncio.AbstractEventLoop, inner: Any) -> None:
        self._loop, self._inner = loop, inner

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Lets a lease pass as one."""
        return type(self._inner)

    def _call(self, method: Callable[..., Any], *args: object, **options: object) -> Any:
        async def call() -> Any:
            result = method(*args, **options)
            return await result if inspect.isawaitable(result) else result

        result = asyncio.run_coroutine_threadsafe(call(), self._loop).result()
        is_async = issubclass(type(result), AsyncClient | AsyncIterator | AsyncLease | AsyncLock | AsyncTransaction)
        return _Bridge(self._loop, result) if is_async else result

    def transaction(self, function: Callable[[Any], object], **options: object) -> Any:
        """Runs the function on a thread of its own. The loop's default pool would limit the concurrent ones."""

        async def on_thread(tx: AsyncTransaction) -> object:
            with ThreadPoolExecutor(1) as thread:
                return await self._loop.run_in_executor(thread, function, _Bridge(self._loop, tx))

        return self._call(self._inner.transaction, on_thread, **options)

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._inner, name)
        return (lambda *args, **options: self._call(member, *args, **options)) if callable(member) else member

    def __enter__(self) -> Any:
        return self._call(self._inner.__aenter__)

    def __exit__(self, *exception: object) -> None:
        self._call(self._inner.__aexit__, *exception)

    def __iter__(self) -> "_Bridge":
        return self

    def __next__(self) -> Any:
        try:
            return self._call(self._inner.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None

    def __repr__(self) -> str:
        return repr(self._inner)
