"""The blocking client, and the objects that its calls return."""

import inspect
import os
from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from ._core import Core
from ._lease import BaseLease
from ._lock import BaseLock
from ._read import Entry, Scan, scan_request
from ._settings import Settings
from ._threads import ThreadShell, run
from ._tls import Tls
from ._transaction import BaseTransaction
from ._values import Bytes, Seconds
from ._watch import Change, Watch
from ._write import Ack, Condition, Sessions, Write, Written, only_if

Result = TypeVar("Result")


class Client:
    """A client of one cluster. Create one, and share it between all threads. It connects when it is first used.

    Each call finds the primary and retries until its timeout. If it fails, the class of the `Error` tells whether it
    was executed.

    A subclass can override `write` to cover `put`, `delete`, `delete_prefix` and `increment`, and `get_many` for `get`.

    Args:
        endpoints: The addresses of all nodes, as a list or as `HOST:PORT,HOST:PORT`. The default is
            `MAINSTAY_ENDPOINTS`, or else `127.0.0.1:7400`.
        timeout: The seconds that a call has, including its retries. Each call can override it.
        tls: The certificates. The default comes from `MAINSTAY_TLS_CA`, `MAINSTAY_TLS_CERT` and `MAINSTAY_TLS_KEY`.
        token: The token of a user. The default is `MAINSTAY_TOKEN`.
        token_without_tls: Allows a token on a network that you trust. The default is `MAINSTAY_TOKEN_WITHOUT_TLS`.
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
        # By process. A forked child keeps that of its parent: freeing it would close connections that the parent uses.
        self._cores: dict[int, Core] = {}

    def close(self) -> None:
        """Releases the locks and leases, and closes the connections. All other calls fail, now and later."""
        self._is_closed = True
        run(self._core().close())

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"Client({','.join(self._settings.endpoints)!r})"

    def get(self, key: Bytes, *, at_lsn: int | None = None, timeout: Seconds | None = None) -> Entry | None:
        """Reads a key from the primary, now or as of `at_lsn`. Returns `None` if it does not exist."""
        # An override of `get_many` need not know `at_lsn`.
        found = self.get_many([key], timeout=timeout, **({} if at_lsn is None else {"at_lsn": at_lsn}))
        return found[0] if found else None

    def get_many(
        self, keys: Iterable[Bytes], *, at_lsn: int | None = None, timeout: Seconds | None = None
    ) -> list[Entry]:
        """Reads several keys at the same position. Returns those that exist, in the order of `keys`."""
        return run(self._core().get_many(keys, at_lsn, timeout))

    def put(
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
        return self.write(only_if(condition).put(key, value, ttl=ttl, lease=lease), ack=ack, timeout=timeout)

    def delete(
        self, key: Bytes, *, condition: Condition | None = None, ack: Ack = "committed", timeout: Seconds | None = None
    ) -> Written:
        """Deletes a key. It is no error if the key does not exist."""
        return self.write(only_if(condition).delete(key), ack=ack, timeout=timeout)

    def delete_prefix(self, prefix: Bytes, *, ack: Ack = "committed", timeout: Seconds | None = None) -> Written:
        """Deletes all keys that start with `prefix`, in one write."""
        return self.write(Write().delete_prefix(prefix), ack=ack, timeout=timeout)

    def increment(self, key: Bytes, by: int = 1, *, ack: Ack = "committed", timeout: Seconds | None = None) -> int:
        """Adds to the number in a key, and returns the result. A missing key counts as 0."""
        return self.write(Write().increment(key, by), ack=ack, timeout=timeout).incremented[0]

    def write(self, write: Write, *, ack: Ack = "committed", timeout: Seconds | None = None) -> Written:
        """Executes a batch atomically if its conditions are met. It is executed once, however often it is sent."""
        return run(self._core().write(write, ack, timeout))

    def transaction(
        self, function: Callable[["Transaction"], Result], *, ack: Ack = "committed", timeout: Seconds | None = None
    ) -> Result:
        """Calls `function(tx)`, which reads and writes as if no other write came in between, and returns its result.

        Its writes are committed together when it returns, and not at all if it raises an exception. If something that
        it has read changes before the commit, **it runs again** after a random pause. So it should have no other
        effects. The timeout covers all runs. Only after `Indeterminate` may the last one have been committed.
        """
        runs = self._core().transaction(ack, timeout)
        while True:
            with runs.running() as current:
                result = function(Transaction(current))
                if inspect.iscoroutine(result):
                    result.close()
                    raise TypeError("the function of a transaction is async; use AsyncClient, or a plain function")
            if run(runs.finish(current)):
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
    ) -> "Entries":
        """Returns the keys with a prefix in their order, from `start` up to, but not including, `end`.

        All entries are from the moment of this call, or from `at_lsn`. To continue a scan that had a `limit`, pass its
        last key as `after`. The timeout applies to each page.
        """
        request = scan_request(prefix, start, end, after, limit, reverse, keys_only)
        return Entries(self._core().scan(request, at_lsn, timeout))

    def watch(
        self, prefix: Bytes = b"", *, after: int | None = None, until: int | None = None, timeout: Seconds | None = None
    ) -> "Changes":
        """Returns the committed changes of the keys with a prefix, each once, also across a failover.

        The watch starts after the LSN `after`, or else now, and ends with the LSN `until`. The timeout applies only to
        connecting: to the first time, and to each time after the watch has lost its primary.
        """
        return Changes(self._core().watch(prefix, after, until, timeout))

    def lease(self, ttl: Seconds, *, timeout: Seconds | None = None) -> "Lease":
        """Creates a lease for `put`, and renews it in the background until it is revoked, or the client is closed.

        If this client dies, the cluster deletes the lease's keys after `ttl`, from one second to one day.
        """
        return Lease(run(self._core().lease(ttl, timeout)))

    def lock(self, key: Bytes, ttl: Seconds, *, timeout: Seconds | None = None) -> "Lock":
        """Takes the lock with this key. If this client dies, it is free after `ttl`, from one second to one day.

        This waits for as long as others hold the lock. After `timeout`, it raises `NotExecuted`. Without one, it does
        so if there is no primary for the timeout of the client. The waiters of one client get the lock in the order of
        their calls, and those of separate clients have no order.
        """
        return Lock(run(self._core().lock(key, ttl, timeout)))

    def try_lock(self, key: Bytes, ttl: Seconds, *, timeout: Seconds | None = None) -> "Lock | None":
        """Takes the lock like `lock`, but returns `None` at once if it has a holder. It can overtake waiters."""
        held = run(self._core().try_lock(key, ttl, timeout))
        return None if held is None else Lock(held)

    def _core(self) -> Core:
        process = os.getpid()
        return self._cores.get(process) or self._cores.setdefault(
            process, Core(self._settings, ThreadShell(), Sessions(), is_closed=self._is_closed)
        )


class Transaction(BaseTransaction):
    """One run of the function of `Client.transaction`.

    Its reads see the data at the LSN of the first read, and its own writes. Those have the version 0 and no expiry.
    """

    def get(self, key: Bytes) -> Entry | None:
        """Reads a key. Returns `None` if it does not exist."""
        found = self.get_many([key])
        return found[0] if found else None

    def get_many(self, keys: Iterable[Bytes]) -> list[Entry]:
        """Reads several keys with one request. Returns those that exist, in the order of `keys`."""
        return run(self._run.get_many(keys))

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
    ) -> Iterator[Entry]:
        """Like `Client.scan`, with the writes that this run has made before.

        Only the part up to the last entry that you have taken can cause a conflict, also by a key that is added to it.
        """
        cursor = self._run.scan(scan_request(prefix, start, end, after, limit, reverse, keys_only))
        return iter(lambda: run(cursor.next()), None)


class Entries(Iterator[Entry]):
    """The entries of a scan, which arrive in pages. After `NotExecuted`, you can continue to iterate."""

    lsn: int
    """The position of the scanned data. To see every later change, watch `after` it."""

    def __init__(self, scan: Scan) -> None:
        run(scan.start())
        assert scan.lsn is not None
        self._scan, self.lsn = scan, scan.lsn

    def __next__(self) -> Entry:
        if entry := self._scan.take() or run(self._scan.next()):
            return entry
        raise StopIteration


class Changes(Iterator[Change]):
    """The changes of a watch. Iterating waits for the next one, and can continue after `NotExecuted`."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        run(watch.start())

    @property
    def lsn(self) -> int:
        """All changes up to this position were returned. A later watch continues `after` it."""
        assert self._watch.lsn is not None
        return self._watch.lsn

    @property
    def closed(self) -> bool:
        """Whether the watch has ended, after `close` or with its `until`."""
        return self._watch.is_closed

    def poll(self, timeout: Seconds) -> Change | None:
        """Waits for the next change. Returns `None` after the timeout, and once when the watch has ended."""
        return run(self._watch.poll(timeout))

    def close(self) -> None:
        """Ends the watch. Another thread may call this to end a loop that waits for a change."""
        self._watch.close()

    def __enter__(self) -> "Changes":
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __next__(self) -> Change:
        if change := run(self._watch.next()):
            return change
        self.close()
        raise StopIteration

    def __del__(self) -> None:
        # After a poll, a task refers to the watch.
        self.close()


class Lease(BaseLease):
    """A timer that the client renews. When it ends, the cluster deletes its keys. A `with` block revokes it."""

    def lost(self, timeout: Seconds | None = None) -> bool:
        """Waits until the lease may have ended, and returns `True`. Returns `False` after the timeout."""
        return run(self._lease.lost(timeout))

    def revoke(self, *, timeout: Seconds | None = None) -> None:
        """Ends the lease, and waits until its keys are deleted. If this fails, the lease expires after its TTL."""
        run(self._lease.revoke(timeout))

    def __enter__(self) -> "Lease":
        return self

    def __exit__(self, *exception: object) -> None:
        run(self._lease.release())


class Lock(BaseLock):
    """A lock that is held. A `with` block releases it.

    A holder can be paused, and then act after it has lost the lock. So a write to the cluster must have `condition`,
    and anything else that the lock protects must check `token`.
    """

    def lost(self, timeout: Seconds | None = None) -> bool:
        """Returns `True` before the cluster can give the lock to another client, or `False` after the timeout."""
        return run(self._lease.lost(timeout))

    def unlock(self, *, timeout: Seconds | None = None) -> None:
        """Releases the lock, and waits until others can take it. If this fails, it is free after its TTL."""
        run(self._lease.revoke(timeout))

    def __enter__(self) -> "Lock":
        return self

    def __exit__(self, *exception: object) -> None:
        run(self._lease.release())
