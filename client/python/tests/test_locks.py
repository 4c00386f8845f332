"""Locks and leases."""

import itertools
import os
import random
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from conftest import Connect, NewCluster
from nodes import BINARY, IS_PRIMARY, TIMEOUT, Cluster, until
from programs import Program, Programs
from proxy import Lost, Proxy, Send

from mainstay_client import Change, Client, ConditionFailed, Delete, NeverRetry, NotExecuted, Put, _lease

HOUR = 3600
"""A lease that only a release can end during a test."""


def test_a_lock_has_one_holder_and_a_rising_token(db: Client) -> None:
    with db.lock("lock", HOUR) as first:
        assert (first.is_alive, first.lost(0), db.try_lock("lock", HOUR)) == (True, False, None)
        with pytest.raises(NotExecuted, match="lock") as error:
            db.lock("lock", HOUR, timeout=0.5)
        assert error.value.code == "TIMEOUT"
        db.put("a", "1", condition=first.condition)
    assert (first.is_alive, first.lost()) == (False, True)
    second = db.try_lock("lock", HOUR)
    assert second and second.token > first.token
    with pytest.raises(ConditionFailed):
        db.put("a", "2", condition=first.condition)
    first.unlock()
    db.put("a", "2", condition=second.condition)


def test_a_lock_stays_when_its_object_is_dropped(db: Client) -> None:
    assert db.try_lock("lock", HOUR)
    assert db.get("lock")
    assert not db.try_lock("lock", HOUR)


def test_waiters_take_turns(db: Client) -> None:
    def count(timeout: float | None) -> None:
        for _ in range(10):
            with db.lock("lock", HOUR, timeout=timeout):
                old = db.get("n")
                db.put("n", str(int(old.value if old else 0) + 1))

    with ThreadPoolExecutor() as threads:
        list(threads.map(count, [None, None, TIMEOUT, TIMEOUT]))
    assert db.increment("n", 0) == 40


def test_a_waiter_notices_a_deleted_range(db: Client, connect: Connect, empty: Cluster) -> None:
    db.lock("lock/a", HOUR)
    with Proxy(empty.endpoints) as proxy, ThreadPoolExecutor() as threads, connect(proxy.endpoint) as other:
        waiting = threads.submit(other.lock, "lock/a", HOUR)
        until(lambda: proxy.streams)
        db.delete_prefix("lock/")
        assert waiting.result(TIMEOUT).is_alive


def test_a_lease_is_renewed_until_it_is_revoked(db: Client) -> None:
    with db.lease(3) as lease:
        db.put("worker/1", "here", lease=lease)
        assert not lease.lost(4)
        assert db.get("worker/1")
        lease.revoke()
        assert (db.get("worker/1"), lease.is_alive) == (None, False)
    with pytest.raises(NeverRetry) as error:
        db.put("worker/1", "here", lease=lease)
    assert error.value.code == "LEASE_GONE"


def test_closing_releases_everything_and_ends_the_waiters(db: Client, connect: Connect, empty: Cluster) -> None:
    with Proxy(empty.endpoints) as proxy, ThreadPoolExecutor() as threads:
        with connect(proxy.endpoint, timeout=TIMEOUT) as other:
            locks = [other.lock(f"lock/{number}", HOUR) for number in range(20)]
            other.put("worker/1", "here", lease=other.lease(HOUR))
            waiting = threads.submit(other.lock, "lock/0", HOUR)
            until(lambda: proxy.streams)
        assert isinstance(waiting.exception(TIMEOUT), NeverRetry)
        assert not any(lock.is_alive for lock in locks)
        assert list(db.scan()) == []


def test_a_claim_with_an_unknown_outcome_does_not_keep_the_lock(db: Client, connect: Connect, empty: Cluster) -> None:
    has_failed = threading.Event()

    def stall(send: Send) -> bytes:
        send()
        has_failed.wait(TIMEOUT)
        raise Lost

    with Proxy(empty.endpoints) as proxy, connect(proxy.endpoint, timeout=TIMEOUT) as other, db.watch() as changes:
        proxy.writes.append(stall)
        while proxy.writes:
            with pytest.raises(NotExecuted):
                other.try_lock("lock", HOUR, timeout=1)
        has_failed.set()
        assert [next(changes).operations for _ in range(2)] == [(Put(b"lock", b"", None),), (Delete(b"lock"),)]


def test_a_holder_that_is_cut_off_knows_it_before_the_next_one(db: Client, connect: Connect, empty: Cluster) -> None:
    with ThreadPoolExecutor() as threads, connect((proxy := Proxy(empty.endpoints)).endpoint, timeout=1) as other:
        with proxy:
            first = other.lock("lock", 2, timeout=TIMEOUT)
        notice = threads.submit(first.lost)
        db.lock("lock", HOUR)
        assert not first.is_alive
        assert notice.result(TIMEOUT)


def test_a_lock_is_lost_if_the_machine_was_suspended(db: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    lock, uptime = db.lock("lock", HOUR), _lease.uptime
    with ThreadPoolExecutor() as threads:
        notice = threads.submit(lock.lost)
        monkeypatch.setattr(_lease, "uptime", lambda: uptime() + HOUR - 2 * TIMEOUT)
        assert not lock.lost(0.2)
        monkeypatch.setattr(_lease, "uptime", lambda: uptime() + HOUR)
        assert notice.result(TIMEOUT)
    monkeypatch.undo()
    assert not lock.is_alive, "a lost lock never comes back"


def test_a_lock_survives_a_failover(connect: Connect, new_cluster: NewCluster) -> None:
    cluster = new_cluster(3).start()
    with connect(cluster.endpoints, timeout=TIMEOUT) as db:
        lock = db.lock("lock", HOUR)
        cluster.primary().kill()
        assert db.try_lock("lock", HOUR) is None
        db.put("a", "1", condition=lock.condition)
        lock.unlock()
        assert db.try_lock("lock", HOUR)


def test_the_timeout_of_a_lock_overrides_that_of_the_client(connect: Connect, new_cluster: NewCluster) -> None:
    cluster = new_cluster(1)
    with ThreadPoolExecutor() as threads, connect(cluster.endpoints, timeout=0.1) as db:
        waiting = threads.submit(db.lock, "lock", HOUR, timeout=TIMEOUT)
        for _ in range(3):
            with pytest.raises(NotExecuted, match="no primary"):
                db.lock("lock", HOUR)
        cluster.start()
        assert waiting.result(TIMEOUT).is_alive


def test_a_lock_needs_replicas_in_mode_async(connect: Connect, new_cluster: NewCluster) -> None:
    cluster = new_cluster(3, "--mode", "async").start()
    with connect(cluster.endpoints, timeout=TIMEOUT) as db:
        db.put("a", "1", ack="replicated")
        replicas = [node for node in cluster.nodes if IS_PRIMARY not in node.metrics()]
        for node in replicas:
            node.pause()
        with pytest.raises(NotExecuted):
            db.lock("lock", HOUR, timeout=1)
        for node in replicas:
            node.resume()
        assert db.lock("lock", HOUR).is_alive


def test_rust_and_python_exclude_each_other(db: Client, empty: Cluster) -> None:
    example = Path(BINARY).parent / "examples/lock"
    assert example.exists(), "run `cargo build --workspace --bins --examples`"
    with Programs(empty) as programs, ThreadPoolExecutor() as threads:
        with db.lock("lock", HOUR) as first:
            rust = programs.start("lock", empty.endpoints, executable=example)
            assert rust.line() == "waiting"
            last = db.put("a", "1", condition=first.condition).lsn
        token = int(rust.line().removeprefix("holding with token "))
        assert token > last
        assert db.try_lock("lock", HOUR) is None
        waiting = threads.submit(db.lock, "lock", HOUR)
        rust.finish()
        assert waiting.result(TIMEOUT).token > token


# It ignores `is_alive`, as a paused holder would, and writes until the cluster refuses that.
COMPETITOR = """
import contextlib, os, sys, time
from bridge import event_loop
from mainstay_client import Client, Condition, ConditionFailed, Write

def write(lock):
    work = Write().put("work", f"{os.getpid()} {lock.token}").condition(lock.condition)
    try:
        db.write(work.condition(Condition.absent(f"release/{lock.token}")))
    except ConditionFailed as error:
        return ["refused", "released"][error.current.condition]

with event_loop() as bridged:
    db = (bridged if sys.argv[1] == "async" else Client)(timeout=120)
    while True:
        with db.lock("lock", ttl=2) as lock:
            while not (end := write(lock)):
                time.sleep(0.01)
            assert end == "released" or not lock.is_alive, "the holder had no notice"
        db.put(f"ended/{lock.token}", end)
        with contextlib.suppress(ConditionFailed):
            db.put("work", f"{os.getpid()} {lock.token}", condition=lock.condition)
"""


def test_no_former_holder_writes_while_holders_and_primaries_fail(new_cluster: NewCluster) -> None:
    seed = int(os.environ.get("MAINSTAY_SEED", random.getrandbits(32)))
    print(f"MAINSTAY_SEED={seed}")
    faults = [(h, p) for h in ("release", "kill", "pause") for p in (None, "kill", "pause")]
    random.Random(seed).shuffle(faults)
    cluster = new_cluster(3).start()
    program = f"import sys; sys.path.append({str(Path(__file__).parent)!r})\n{COMPETITOR}"
    kinds = itertools.cycle(["blocking", "async"])
    competitors: dict[int, Program] = {}

    def compete() -> None:
        started = programs.start("-c", program, next(kinds))
        competitors[started.pid] = started

    def holder() -> tuple[int, int]:
        process, token = until(lambda: db.get("work")).value.split()
        return int(process), int(token)

    def fail(holder_fault: str, primary_fault: str | None) -> None:
        primary = cluster.primary()
        process, token = holder()
        if holder_fault == "release":
            db.put(f"release/{token}", "")
        else:
            competitors[process].send_signal(signal.SIGKILL if holder_fault == "kill" else signal.SIGSTOP)
        if primary_fault:
            getattr(primary, primary_fault)()
        until(lambda: (now := holder())[1] > token and (holder_fault == "release" or now[0] != process))
        if holder_fault == "kill":
            assert competitors.pop(process).wait() == -signal.SIGKILL
            compete()
        elif holder_fault == "pause":
            competitors[process].send_signal(signal.SIGCONT)
            assert until(lambda: db.get(f"ended/{token}")).value == b"refused"
        if primary_fault:
            primary.start() if primary_fault == "kill" else primary.resume()
        assert [each.poll() for each in competitors.values()] == [None] * 3

    with Client(cluster.endpoints, timeout=TIMEOUT) as db, Programs(cluster) as programs:
        start = db.put("start", "").lsn
        for _ in range(3):
            compete()
        for fault in faults:
            fail(*fault)
        tokens = writers(list(db.watch(after=start, until=db.put("end", "").lsn)))
    assert len(tokens) > len(faults)


def writers(log: list[Change]) -> set[int]:
    """Returns the tokens that have written. Each must have held the lock at that position of the log."""
    holder, tokens = None, set()
    for change in log:
        for operation in change.operations:
            match operation:
                case Put(b"lock"):
                    assert holder is None
                    holder = change.lsn
                case Delete(b"lock"):
                    holder = None
                case Put(b"work", value):
                    assert int(value.split()[1]) == holder
                    tokens.add(int(value.split()[1]))
    return tokens
