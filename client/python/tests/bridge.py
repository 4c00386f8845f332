"""Gives `AsyncClient` the interface of `Client`, so that the same tests run for both."""

import asyncio
import contextlib
import inspect
import threading
from collections.abc import Callable, Iterator
from typing import Any

from nodes import until

from mainstay_client import AsyncChanges, AsyncClient, AsyncEntries, AsyncLease, AsyncLock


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
        is_async = isinstance(result, AsyncClient | AsyncChanges | AsyncEntries | AsyncLease | AsyncLock)
        return _Bridge(self._loop, result) if is_async else result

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
