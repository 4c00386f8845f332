"""Each file of `docs/guides/recipes.md` does what the page says."""

import contextlib
import os
import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import job_queue
import pytest
import recipes
from conftest import NewCluster
from nodes import BINARY, TIMEOUT, Cluster, until
from programs import Programs, run
from proxy import Proxy, Send

from mainstay_client import Client, NeverRetry


@pytest.fixture
def db(empty: Cluster) -> Iterator[Client]:
    with Client(empty.endpoints, timeout=TIMEOUT) as client:
        yield client


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory of a user who has copied the recipes, and has `mainstay` in the `PATH`."""
    recipes.save_all(tmp_path)
    monkeypatch.setenv("PATH", f"{Path(BINARY).parent}:{os.environ['PATH']}")
    monkeypatch.chdir(tmp_path)
    return tmp_path


@contextlib.contextmanager
def before_its_write(cluster: Cluster, action: Any) -> Iterator[Client]:
    """Yields a client whose first write arrives only after the action."""

    def delay(send: Send) -> bytes:
        action()
        return send()

    with Proxy(cluster.endpoints) as proxy, Client(proxy.endpoint, timeout=TIMEOUT) as client:
        proxy.writes.append(delay)
        yield client
        assert not proxy.writes


def test_each_block_is_a_file_with_a_test() -> None:
    tested = ["orders.py", "paging.py", "jobs.py", "sessions.py", "limits.py", "daily.sh", "test_limits.py"]
    assert list(recipes.FILES) == tested and len(recipes.BLOCKS) == len(tested)


def test_the_index_matches_the_orders_while_they_change(db: Client) -> None:
    seed = int(os.environ.get("MAINSTAY_SEED", random.getrandbits(32)))
    print(f"MAINSTAY_SEED={seed}")
    orders, customers = recipes.load("orders"), ["ada", "ada/x", "zoë"]

    def change(number: int) -> None:
        rng = random.Random(seed + number)
        id, customer = str(rng.randrange(10)), rng.choice(customers)
        orders.save_order(db, id, {"id": id, "customer": customer} if rng.random() < 0.8 else None)
        assert all(order["customer"] == customer for order in orders.orders_of(db, customer))

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(change, range(200)))
    found = [f"order/{order['id']}".encode() for customer in customers for order in orders.orders_of(db, customer)]
    assert sorted(found) == [entry.key for entry in db.scan("order/")]
    assert len(list(db.scan("orders-by-customer/"))) == len(found)
    assert orders.orders_of(db, "nobody") == []


@pytest.mark.parametrize("count", [0, 1, 6, 7])
def test_pages_have_each_entry_once_while_earlier_ones_are_deleted(db: Client, count: int) -> None:
    page, keys = recipes.load("paging").page, [b"a/\xff%d" % number for number in range(count)]
    for key in [*keys, b"a", b"b"]:
        db.put(key, "")
    entries, cursor = page(db, "a/", size=3)
    pages = [entries]
    while cursor:
        db.delete(pages[-1][-1].key)
        entries, cursor = page(db, "a/", cursor, size=3)
        pages.append(entries)
    assert [[entry.key for entry in page] for page in pages] == [keys[i : i + 3] for i in range(0, count or 1, 3)]
    assert page(db, "b/", b"a".hex()) == page(db, "0/", b"a".hex()) == ([], None)


def test_each_job_has_one_result_while_a_worker_and_the_primary_are_killed(new_cluster: NewCluster) -> None:
    commits, _ = job_queue.run(new_cluster(3).start(), jobs=600, ttl=20)
    assert len(commits) == 600


def test_a_worker_that_has_lost_its_claim_commits_nothing(db: Client, empty: Cluster) -> None:
    jobs, is_running, may_finish = recipes.load("jobs"), threading.Event(), threading.Event()

    def slow(id: str, payload: bytes) -> str:
        is_running.set()
        may_finish.wait(TIMEOUT)
        return "late"

    with ThreadPoolExecutor() as threads, Client(empty.endpoints, timeout=TIMEOUT) as other, db.watch("result/") as all:
        first = threads.submit(jobs.work, other, slow, 3600)
        id = jobs.enqueue(db, b"")
        assert is_running.wait(TIMEOUT)
        with Client(empty.endpoints, timeout=TIMEOUT) as idle:
            second = threads.submit(jobs.work, idle, lambda *_: "in time", 3600)
            db.delete(f"queue/claim/{id}")
            assert next(all).operations[0].key == f"result/{id}".encode()  # type: ignore[union-attr]
        assert isinstance(second.exception(TIMEOUT), NeverRetry)
        may_finish.set()
        # The first worker goes on with the next job.
        later = jobs.enqueue(db, b"")
        assert next(all).operations[0].key == f"result/{later}".encode()  # type: ignore[union-attr]
        assert not first.done()
    assert [entry.value for entry in db.scan("result/")] == [b"in time", b"late"]


def test_jobs_that_fail_do_not_stop_the_queue(db: Client, empty: Cluster) -> None:
    jobs = recipes.load("jobs")
    payloads = [b"raises"] * 50 + [b"returns nothing", b"good"]
    for payload in payloads:
        jobs.enqueue(db, payload)
    with ThreadPoolExecutor() as threads, Client(empty.endpoints, timeout=TIMEOUT) as worker:
        threads.submit(jobs.work, worker, lambda _, payload: {b"good": "done", b"returns nothing": None}[payload], 3600)
        until(lambda: not list(db.scan("queue/")))
    assert sorted(entry.value for entry in db.scan()) == sorted([*payloads[:-1], b"done"])


def test_a_session_slides_and_never_comes_back(db: Client, empty: Cluster) -> None:
    sessions = recipes.load("sessions")
    token = sessions.log_in(db, "ada")
    (before,) = db.scan()
    vars(sessions)["IDLE"] += 1
    assert (sessions.user_of(db, token), sessions.user_of(db, "guessed")) == ("ada", None)
    (after,) = db.scan()
    assert before.expires_at and after.expires_at and before.expires_at < after.expires_at
    with before_its_write(empty, lambda: sessions.log_out(db, token)) as slow:
        assert sessions.user_of(slow, token) == "ada"
    assert sessions.user_of(db, token) is None


def test_the_rate_limit_is_exact_and_its_counter_always_expires(db: Client, empty: Cluster) -> None:
    allow = recipes.load("limits").allow
    with ThreadPoolExecutor(8) as threads:
        assert sum(threads.map(lambda _: allow(db, "ada", 30, 3600), range(100))) == 30
    with before_its_write(empty, lambda: db.delete("rate/ada")) as slow:
        assert allow(slow, "ada", 30, 3600)
    assert [(entry.value, bool(entry.expires_at)) for entry in db.scan()] == [(b"1", True)]
    assert not allow(db, "zoe", 0, 0.05)
    until(lambda: not db.get("rate/zoe"))


def test_the_daily_job_succeeds_on_one_machine(db: Client, empty: Cluster, files: Path) -> None:
    # The test may run at midnight.
    (files / "date").write_text("#!/bin/sh\necho 2030-01-01\n")
    (files / "date").chmod(0o755)
    os.environ["PATH"] = f"{files}:{os.environ['PATH']}"
    job = ["report", "sh", "-c", 'echo "$0" >>runs; echo started; read code; exit $code', "two words"]
    with Programs(empty) as programs:
        assert programs.start("report", executable=files / "daily.sh").wait(TIMEOUT) != 0
        failing = programs.start(*job, executable=files / "daily.sh")
        assert failing.line() == "started"
        others = [programs.start(*job, executable=files / "daily.sh") for _ in range(3)]
        for other in others:
            print(0, file=other.stdin, flush=True)
        failing.communicate("3\n", TIMEOUT)
        assert (failing.returncode, sorted(other.finish() for other in others)) == (3, ["", "", "started\n"])
    assert (files / "runs").read_text() == "two words\n" * 2
    assert [entry.key for entry in db.scan()] == [b"done/report/2030-01-01"]


def test_the_unit_test_passes(empty: Cluster, files: Path) -> None:
    assert "1 passed" in run(empty, "-m", "pytest", "-q", "-p", "no:cacheprovider", "test_limits.py")
