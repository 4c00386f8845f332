"""Transactions: their results, their conflicts, and when their function may run again."""

import asyncio
import contextlib
import functools
import itertools
import os
import random
import shutil
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from conftest import Connect, NewCluster
from nodes import TIMEOUT, Cluster, mainstay, until
from proxy import Lost, Proxy, Send

from mainstay_client import (
    AsyncClient,
    AsyncTransaction,
    Client,
    ConditionFailed,
    Entry,
    Indeterminate,
    NeverRetry,
    NotExecuted,
    Transaction,
    Write,
)

Step = Callable[[Any], object]


class Model:
    """The calls of a transaction on a dict."""

    def __init__(self) -> None:
        self.data: dict[bytes, Entry] = {}

    def get_many(self, keys: list[bytes]) -> list[Entry]:
        return [self.data[key] for key in keys if key in self.data]

    def scan(self, *, start: bytes, end: bytes, limit: int | None, reverse: bool) -> list[Entry]:
        return self.get_many(sorted((key for key in self.data if start <= key < end), reverse=reverse))[:limit]

    def put(self, key: bytes, value: bytes) -> None:
        self.data[key] = Entry(key, value, 0, None)

    def delete(self, key: bytes) -> None:
        self.data.pop(key, None)

    def delete_range(self, start: bytes, end: bytes) -> None:
        self.data = {key: entry for key, entry in self.data.items() if not start <= key < end}

    def commit(self, lsn: int) -> None:
        self.data = {key: Entry(key, entry.value, entry.version or lsn, None) for key, entry in self.data.items()}


def random_step(rng: random.Random, kinds: int) -> Step:
    kind, first, value = rng.randrange(kinds), rng.randrange(80), rng.randbytes(4)
    key, near, far = (b"k/%03d" % (first + more) for more in (0, rng.randint(1, 4), rng.randrange(40)))
    limit, take, reverse = rng.choice([None, None, 1, 5]), rng.choice([1, 3, None]), rng.random() < 0.5
    if kind < 3:
        return lambda tx: tx.get_many([far, key, near])
    if kind < 8:
        return lambda tx: list(itertools.islice(tx.scan(start=key, end=far, limit=limit, reverse=reverse), take))
    if kind < 16:
        return lambda tx: tx.put(key, value)
    return (lambda tx: tx.delete(key)) if kind < 19 else (lambda tx: tx.delete_range(key, near))


def test_transactions_are_serializable_while_primaries_die(connect: Connect, new_cluster: NewCluster) -> None:
    seed = int(os.environ.get("MAINSTAY_SEED", 1))
    print(f"MAINSTAY_SEED={seed}")
    cluster, stop = new_cluster(3).start(), threading.Event()
    # The LSN, whether the transaction has only read, its steps, and their results.
    records: list[tuple[int, bool, list[Step], list[object]]] = []

    def execute(steps: list[Step], tx: Transaction) -> tuple[Transaction, list[object]]:
        return tx, [step(tx) for step in steps]

    def work(number: int) -> None:
        rng = random.Random(f"{seed}/{number}")
        with connect(cluster.endpoints, timeout=TIMEOUT) as db:
            while not stop.is_set():
                kinds = rng.choice([8, 20, 20, 20])
                steps = [random_step(rng, kinds) for _ in range(rng.randint(1, 7))]
                tx, results = db.transaction(functools.partial(execute, steps))
                records.append((tx.written.lsn if tx.written else tx.lsn or 0, not tx.written, steps, results))

    def progress() -> None:
        goal = len(records) + 100
        until(lambda: len(records) >= goal or any(worker.done() for worker in workers))

    with ThreadPoolExecutor(5) as threads, contextlib.ExitStack() as at_end:
        at_end.callback(stop.set)
        workers = [threads.submit(work, number) for number in range(5)]
        for _ in range(2):
            primary = cluster.primary()
            progress()
            primary.kill()
            progress()
            primary.start()
    for worker in workers:
        worker.result()
    model = Model()
    for lsn, _, steps, results in sorted(records, key=lambda record: record[:2]):
        assert [step(model) for step in steps] == results, lsn
        model.commit(lsn)
    with Client(cluster.endpoints, timeout=TIMEOUT) as db:
        assert {entry.key: entry for entry in db.scan()} == model.data


def number(entry: Entry | None) -> int:
    return int(entry.value) if entry else 0


def test_fifty_transfers_between_two_keys_cause_at_most_250_conflicts(new_cluster: NewCluster) -> None:
    cluster, runs, ready = new_cluster(3).start(), itertools.count(), threading.Barrier(50)

    def transfer(tx: Transaction) -> None:
        next(runs)
        tx.put("a", str(number(tx.get("a")) - 1))
        tx.put("b", str(number(tx.get("b")) + 1))

    async def transfer_async(tx: AsyncTransaction) -> None:
        next(runs)
        source, target = await asyncio.gather(tx.get("a"), tx.get("b"))
        tx.put("a", str(number(source) - 1))
        tx.put("b", str(number(target) + 1))

    async def all_async() -> None:
        async with AsyncClient(cluster.endpoints, timeout=TIMEOUT) as db:
            await asyncio.gather(*(db.transaction(transfer_async) for _ in range(50)))

    cluster.primary()
    with Client(cluster.endpoints, timeout=TIMEOUT) as db, ThreadPoolExecutor(50) as threads:
        db.put("a", "100")
        list(threads.map(lambda _: (ready.wait(), db.transaction(transfer)), range(50)))
        conflicts = [next(runs) - 50]
        runs = itertools.count()
        asyncio.run(all_async())
        conflicts.append(next(runs) - 50)
        print(conflicts, "conflicts")
        assert [entry.value for entry in db.get_many(["a", "b"])] == [b"0", b"100"]
    assert all(0 < each <= 250 for each in conflicts)


@pytest.mark.parametrize(
    ("reverse", "key", "expected"), [(False, "job/2", 2), (False, "job/4", 1), (True, "job/4", 1), (True, "job/6", 2)]
)
def test_only_the_part_that_was_taken_can_conflict(db: Client, reverse: bool, key: str, expected: int) -> None:
    db.write(Write().put("job/3", "").put("job/5", ""))
    taken = []

    def take(tx: Transaction) -> None:
        taken.append(next(tx.scan("job/", reverse=reverse)).key)
        if len(taken) == 1:
            db.put(key, "")
        tx.delete(taken[-1])

    db.transaction(take)
    assert len(taken) == expected and not db.get(taken[-1])


def test_a_commit_has_the_options_of_a_write(db: Client) -> None:
    def store(tx: Transaction) -> Transaction:
        tx.put("session", "1", ttl=600)
        tx.put("worker", "1", lease=lease)
        tx.condition(lock.condition)
        assert [entry.value for entry in tx.scan("s", keys_only=True)] == [b""]
        return tx

    with db.lock("lock", 60) as lock, db.lease(60) as lease:
        written = db.transaction(store, ack="archived").written
    assert written and written.level == "archived"
    assert [(entry.key, bool(entry.expires_at)) for entry in db.scan()] == [(b"session", True)]
    with db.lease(60) as lease, pytest.raises(ConditionFailed) as failed:
        db.transaction(store)
    assert failed.value.current and failed.value.current.condition == 0


def test_a_lost_response_never_runs_the_function_again(connect: Connect, db: Client, shared: Cluster) -> None:
    runs = itertools.count()

    def count(tx: Transaction) -> None:
        next(runs)
        tx.put("n", str(sum(int(entry.value) for entry in tx.scan("n")) + 1))

    def lose_response(send: Send) -> bytes:
        send()
        raise Lost

    with Proxy(shared.endpoints) as proxy, connect(proxy.endpoint, timeout=TIMEOUT) as remote:
        proxy.writes += [lose_response] * 2
        remote.transaction(count)
        assert (next(runs), number(db.get("n"))) == (1, 1)
        proxy.writes += [lose_response] * 1000
        with pytest.raises(Indeterminate):
            remote.transaction(count, timeout=5)
        assert (next(runs), number(db.get("n"))) == (3, 2)


def test_a_function_that_is_too_slow_writes_nothing(db: Client) -> None:
    def slow(tx: Transaction) -> None:
        tx.put("a", "1")
        threading.Event().wait(0.2)

    with pytest.raises(NotExecuted, match="has written nothing"):
        db.transaction(slow, timeout=0.1)
    assert not db.get("a")


@pytest.mark.parametrize(("scans", "named"), [(False, "the key 'größe'"), (True, "the range from 'g' to 'h'")])
def test_a_timeout_names_what_has_conflicted(db: Client, scans: bool, named: str) -> None:
    def disturbed(tx: Transaction) -> None:
        tx.get("quiet")
        _ = list(tx.scan("g")) if scans else tx.get("größe")
        db.increment("größe")
        tx.put("result", "")

    def error_after_conflicts() -> str | None:
        with pytest.raises((NotExecuted, Indeterminate)) as failed:
            db.transaction(disturbed, timeout=0.5)
        # On a busy machine, the time can be over before the first conflict.
        return str(failed.value) if "had a conflict" in str(failed.value) else None

    assert until(error_after_conflicts).endswith(f"the last one: {named} has changed")


def test_a_function_runs_again_if_its_history_is_gone(connect: Connect, new_cluster: NewCluster) -> None:
    cluster = new_cluster(1).start()

    def read(tx: Transaction) -> int:
        if (found := number(tx.get("n"))) == 0:
            db.increment("n")
            mainstay("cluster", "drop-history", "--yes", "--endpoints", cluster.endpoints)
            try:
                until(lambda: tx.get("n"))
            except NeverRetry as error:
                raise LookupError from error
        return found

    with connect(cluster.endpoints, timeout=TIMEOUT) as db:
        assert db.transaction(read) == 1


def test_a_transaction_starts_again_after_a_restore(connect: Connect, new_cluster: NewCluster) -> None:
    cluster, seen = new_cluster(1).start(), []
    (node,) = cluster.nodes

    def copy(tx: Transaction) -> None:
        seen.append(tx.get("kept"))
        if len(seen) == 1:
            node.kill()
            shutil.rmtree(node.data)
            mainstay("restore", "--repository", cluster.repository, "--to-lsn", good, "--data", node.data)
            node.start()
            # A commit that is sent into the broken connection would have an unknown outcome.
            db.get("kept")
        tx.put("copy", "1")

    with connect(cluster.endpoints, timeout=TIMEOUT) as db:
        mainstay("backup", "create", "--endpoints", cluster.endpoints)
        good = db.put("kept", "1", ack="archived").lsn
        db.transaction(copy)
    assert len(seen) == 2


def test_each_client_refuses_the_function_of_the_other(empty: Cluster) -> None:
    async def forgotten(tx: Any) -> None:
        tx.put("a", "1")

    async def main() -> None:
        plain: Any = lambda tx: tx.put("a", "1")  # noqa: E731
        async with AsyncClient(empty.endpoints, timeout=TIMEOUT) as db:
            await db.transaction(plain)

    with pytest.raises(TypeError, match="must be async"):
        asyncio.run(main())
    with Client(empty.endpoints, timeout=TIMEOUT) as db:
        with pytest.raises(TypeError, match="use AsyncClient"):
            _ = db.transaction(forgotten)
        assert not db.get("a")
