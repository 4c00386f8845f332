"""The client for asyncio, and the objects that its calls return."""

import asyncio
import inspect
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterable
from typing import Any, TypeVar

from ._asyncio import AsyncShell, check_fork
from ._core import Core
from ._lease import BaseLease
from ._lock import BaseLock
from ._overlay import Cursor
from ._read import Entry, Scan, scan_request
from ._route import Route
from ._settings import Settings
from ._tls import Tls
from ._transaction import BaseTransaction
from ._values import Bytes, Seconds
from ._watch import Change, Watch
from ._write import Ack, Condition, Sessions, Write, Written, only_if

Held = TypeVar("Held", "AsyncLease", "AsyncLock")
Result = TypeVar("Result")


class AsyncClient:
    """A client of one cluster for asyncio. Create one, and share it between all tasks.

    It has the arguments, the calls and the errors of `Client`. Canceling a task ends its call, and a canceled write may
    have been executed.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        timeout: Seconds = 30,
        tls: Tls | None = None,
        token: str | None = None,
        token_without_tls: bool | None = None,
    ) -> None:
        self._settings = Settings(endpoints, timeout, tls, token, token_without_tls)
        self._is_closed = False
        # By process. A forked child keeps those of its parent: freeing them would close connections that it uses.
        self._processes: dict[int, _Loops] = {}

    async def close(self) -> None:
        """Releases the locks and leases, and closes the connections. All other calls fail, now and later."""
        self._is_closed = True
        await self._loops().close()

    async def __aenter__(self) -> "AsyncClient":
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"AsyncClient({','.join(self._settings.endpoints)!r})"

    async def get(self, key: Bytes, *, at_lsn: int | None = None, timeout: Seconds | None = None) -> Entry | None:
        """Reads a key from the primary, now or as of `at_lsn`. Returns `None` if it does not exist."""
        found = await self._core().get_many([key], at_lsn, timeout)
        return found[0] if found else None

    async def get_many(
        self, keys: Iterable[Bytes], *, at_lsn: int | None = None, timeout: Seconds | None = None
    ) -> list[Entry]:
        """Reads several keys at the same position. Returns those that exist, in the order of `keys`."""
        return await self._core().get_many(keys, at_lsn, timeout)

    async def put(
        self,
        key: Bytes,
        value: Bytes,
        *,
        ttl: Seconds | None = None,
        lease: BaseLease | None = None,
        condition: Condition | None = None,
        ack: Ack = "committed",
        timeout: Seconds | None = None,
    ) -> Written:
        """Sets a key. It expires after `ttl` seconds, or when `lease` ends."""
        return await self._core().write(only_if(condition).put(key, value, ttl=ttl, lease=lease), ack, timeout)

    async def delete(
        self, key: Bytes, *, condition: Condition | None = None, ack: Ack = "committed", timeout: Seconds | None = None
    ) -> Written:
        """Deletes a key. It is no error if the key does not exist."""
        return await self._core().write(only_if(condition).delete(key), ack, timeout)

    async def delete_prefix(self, prefix: Bytes, *, ack: Ack = "committed", timeout: Seconds | None = None) -> Written:
        """Deletes all keys that start with `prefix`, in one write."""
        return await self._core().write(Write().delete_prefix(prefix), ack, timeout)

    async def increment(
        self, key: Bytes, by: int = 1, *, ack: Ack = "committed", timeout: Seconds | None = None
    ) -> int:
        """Adds to the number in a key, and returns the result. A missing key counts as 0."""
        return (await self._core().write(Write().increment(key, by), ack, timeout)).incremented[0]

    async def write(self, write: Write, *, ack: Ack = "committed", timeout: Seconds | None = None) -> Written:
        """Executes a batch atomically if its conditions are met. It is executed once, however often it is sent."""
        return await self._core().write(write, ack, timeout)

    async def transaction(
        self,
        function: Callable[["AsyncTransaction"], Awaitable[Result]],
        *,
        ack: Ack = "committed",
        timeout: Seconds | None = None,
    ) -> Result:
        """Like `Client.transaction`, for an async function. After a cancellation, its writes may be committed."""
        runs = self._core().transaction(ack, timeout)
        while True:
            with runs.running() as current:
                pending = function(AsyncTransaction(current))
                if not inspect.isawaitable(pending):
                    raise TypeError("the function of a transaction must be async for an AsyncClient")
                result = await pending
            if await runs.finish(current):
                return result

    def scan(
        self,
        prefix: Bytes = b"",
        *,
        start: Bytes | None = b"",
        end: Bytes | None = b"",
        after: Bytes | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        at_lsn: int | None = None,
        timeout: Seconds | None = None,
    ) -> "AsyncEntries":
        """Like `Client.scan`. The scan starts when you await the result, or iterate over it."""
        request = scan_request(prefix, start, end, after, limit, reverse, keys_only)
        return AsyncEntries(self._core().scan(request, at_lsn, timeout))

    def watch(
        self, prefix: Bytes = b"", *, after: int | None = None, until: int | None = None, timeout: Seconds | None = None
    ) -> "AsyncChanges":
        """Like `Client.watch`. The watch starts when you await the result, use `async with`, or iterate over it."""
        return AsyncChanges(self._core().watch(prefix, after, until, timeout))

    def lease(self, ttl: Seconds, *, timeout: Seconds | None = None) -> "Acquiring[AsyncLease]":
        """Like `Client.lease`. Await the result, or use `async with`."""

        async def lease() -> AsyncLease:
            return AsyncLease(await self._core().lease(ttl, timeout))

        return Acquiring(lease())

    def lock(self, key: Bytes, ttl: Seconds, *, timeout: Seconds | None = None) -> "Acquiring[AsyncLock]":
        """Like `Client.lock`. Await the result, or use `async with`."""

        async def lock() -> AsyncLock:
            return AsyncLock(await self._core().lock(key, ttl, timeout))

        return Acquiring(lock())

    async def try_lock(self, key: Bytes, ttl: Seconds, *, timeout: Seconds | None = None) -> "AsyncLock | None":
        """Takes the lock like `lock`, but returns `None` at once if it has a holder."""
        held = await self._core().try_lock(key, ttl, timeout)
        return None if held is None else AsyncLock(held)

    def _core(self) -> Core:
        return self._loops().core(self._is_closed)

    def _loops(self) -> "_Loops":
        process = os.getpid()
        return self._processes.get(process) or self._processes.setdefault(process, _Loops(self._settings))


class _Loops:
    """A client in one process. Each event loop has its own connections, tasks and leases, which end with it."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._sessions = Sessions()
        self._cores: dict[asyncio.AbstractEventLoop, Core] = {}
        self._newest: Route | None = None

    def core(self, is_closed: bool) -> Core:
        loop = asyncio.get_running_loop()
        if core := self._cores.get(loop):
            return core
        if not is_closed:
            check_fork()
        shell = AsyncShell(loop)
        new = Core(self._settings, shell, self._sessions, is_closed=is_closed)
        if self._newest:
            new.route.inherit(self._newest)
        # A program that closes its loop by hand may not have let it end the core.
        for other in self._cores.copy():
            if other.is_closed():
                self._cores.pop(other, None)
        self._cores[loop], self._newest = new, new.route

        async def end() -> None:
            self._cores.pop(loop, None)
            await new.close()

        shell.at_loop_end(end)
        return new

    async def close(self) -> None:
        own = asyncio.get_running_loop()
        for loop, core in self._cores.copy().items():
            if loop is not own and loop.is_running():
                asyncio.run_coroutine_threadsafe(core.close(), loop)
        await self.core(is_closed=True).close()


class AsyncTransaction(BaseTransaction):
    """One run of the function of `AsyncClient.transaction`. Await its reads, but not its writes."""

    async def get(self, key: Bytes) -> Entry | None:
        """Reads a key. Returns `None` if it does not exist."""
        found = await self.get_many([key])
        return found[0] if found else None

    async def get_many(self, keys: Iterable[Bytes]) -> list[Entry]:
        """Reads several keys with one request. Returns those that exist, in the order of `keys`."""
        return await self._run.get_many(keys)

    def scan(
        self,
        prefix: Bytes = b"",
        *,
        start: Bytes | None = b"",
        end: Bytes | None = b"",
        after: Bytes | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> AsyncIterator[Entry]:
        """Like `Transaction.scan`. Use it with `async for` or `anext`."""
        return _AsyncCursor(self._run.scan(scan_request(prefix, start, end, after, limit, reverse, keys_only)))


class _AsyncCursor(AsyncIterator[Entry]):
    def __init__(self, cursor: Cursor) -> None:
        self._cursor = cursor

    def __await__(self) -> Generator[Any, None, "_AsyncCursor"]:
        """A program can await it like a scan of the client."""
        yield from ()
        return self

    async def __anext__(self) -> Entry:
        if entry := await self._cursor.next():
            return entry
        raise StopAsyncIteration


class AsyncEntries(AsyncIterator[Entry]):
    """The entries of a scan. After `NotExecuted` or a cancellation, you can continue to iterate."""

    def __init__(self, scan: Scan) -> None:
        self._scan = scan

    @property
    def lsn(self) -> int:
        """The position of the scanned data. To see every later change, watch `after` it."""
        return _started(self._scan.lsn, "scan")

    def __await__(self) -> Generator[Any, None, "AsyncEntries"]:
        yield from self._scan.start().__await__()
        return self

    async def __anext__(self) -> Entry:
        if entry := self._scan.take() or await self._scan.next():
            return entry
        raise StopAsyncIteration


class AsyncChanges(AsyncIterator[Change]):
    """The changes of a watch.

    Canceling the task that waits for a change ends the stream. If you iterate again, the watch continues without a gap.
    It does so after `NotExecuted`, too.
    """

    def __init__(self, watch: Watch) -> None:
        self._watch = watch

    @property
    def lsn(self) -> int:
        """All changes up to this position were returned. A later watch continues `after` it."""
        return _started(self._watch.lsn, "watch")

    @property
    def closed(self) -> bool:
        """Whether the watch has ended, after `close` or with its `until`."""
        return self._watch.is_closed

    async def poll(self, timeout: Seconds) -> Change | None:
        """Waits for the next change. Returns `None` after the timeout, and once when the watch has ended."""
        return await self._watch.poll(timeout)

    async def close(self) -> None:
        """Ends the watch. Another task may call this to end a loop that waits for a change."""
        self._watch.close()

    def __await__(self) -> Generator[Any, None, "AsyncChanges"]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> "AsyncChanges":
        await self._watch.start()
        return self

    async def __aexit__(self, *exception: object) -> None:
        self._watch.close()

    async def __anext__(self) -> Change:
        if change := await self._watch.next():
            return change
        raise StopAsyncIteration

    def __del__(self) -> None:
        # After a poll, a task refers to the watch.
        self._watch.close()


def _started(lsn: int | None, what: str) -> int:
    if lsn is None:
        raise RuntimeError(f"the {what} has no position before it starts; use `await db.{what}(...)`")
    return lsn


class AsyncLease(BaseLease):
    """A timer that the client renews. When it ends, the cluster deletes its keys. `async with` revokes it."""

    async def lost(self, timeout: Seconds | None = None) -> bool:
        """Waits until the lease may have ended, and returns `True`. Returns `False` after the timeout."""
        return await self._lease.lost(timeout)

    async def revoke(self, *, timeout: Seconds | None = None) -> None:
        """Ends the lease, and waits until its keys are deleted. If this fails, the lease expires after its TTL."""
        await self._lease.revoke(timeout)

    async def __aenter__(self) -> "AsyncLease":
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._lease.release()


class AsyncLock(BaseLock):
    """A lock that is held. `async with` releases it.

    A holder can be paused, and then act after it has lost the lock. So a write to the cluster must have `condition`,
    and anything else that the lock protects must check `token`.
    """

    async def lost(self, timeout: Seconds | None = None) -> bool:
        """Returns `True` before the cluster can give the lock to another client, or `False` after the timeout."""
        return await self._lease.lost(timeout)

    async def unlock(self, *, timeout: Seconds | None = None) -> None:
        """Releases the lock, and waits until others can take it. If this fails, it is free after its TTL."""
        await self._lease.revoke(timeout)

    async def __aenter__(self) -> "AsyncLock":
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._lease.release()


class Acquiring(Coroutine[Any, Any, Held]):
    """A coroutine that takes a lock or a lease. With `async with`, it also releases it."""

    def __init__(self, acquire: Coroutine[Any, Any, Held]) -> None:
        self._acquire: Coroutine[Any, Any, Held] = acquire

    def __await__(self) -> Generator[Any, None, Held]:
        return self._acquire.__await__()

    def send(self, value: Any) -> Any:
        return self._acquire.send(value)

    def throw(self, *exception: Any) -> Any:
        return self._acquire.throw(*exception)

    def close(self) -> None:
        self._acquire.close()

    async def __aenter__(self) -> Held:
        self._held: Held = await self._acquire
        return self._held

    async def __aexit__(self, *exception: object) -> None:
        await self._held.__aexit__()
