"""Whole programs: workers that are forked, programs that exit, and the examples of the manual."""

import re

import pytest
from conftest import NewCluster
from nodes import ROOT, TIMEOUT, Cluster
from programs import PACKAGE, run

import mainstay_client
from mainstay_client import Client

WORKERS = """
import multiprocessing, random
from mainstay_client import Client

db = Client()
{before}

def work(_):
    random.seed(1)
    return [({client}).increment("n") for _ in range(20)]

with multiprocessing.get_context("fork").Pool(4) as pool:
    sums = sorted(n for sums in pool.map(work, range(4)) for n in sums)
assert sums == list(range(1, 81)), sums
print(Client().increment("n"))
"""


@pytest.mark.parametrize("client", ["db", "Client()"])
@pytest.mark.parametrize("before", ["", "db.put('a', '1')", "with Client() as first: first.put('a', '1')"])
def test_forked_workers_have_their_own_sessions(empty: Cluster, before: str, client: str) -> None:
    assert run(empty, "-c", WORKERS.format(before=before, client=client)) == "81\n"


def test_a_program_forks_right_after_a_call(empty: Cluster, new_cluster: NewCluster) -> None:
    # The client still waits for the answer of this node when the call returns.
    (silent,) = new_cluster(1).start().nodes
    silent.pause()
    before = f"db = Client('{empty.endpoints},{silent.endpoint}'); db.get('a')"
    assert run(empty, "-c", WORKERS.format(before=before, client="Client()")) == "81\n"


LEADER = """
import os, sys
from mainstay_client import Client

db = Client()
with db.lock("lock", ttl=5) as lock:
    for _ in range(20):
        if (child := os.fork()) == 0:
            assert not lock.is_alive
            db.increment("n")
            db.put("a", "1", condition=lock.condition)
            lock.unlock()
            db.close()
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
    # The renewals continue after the forks.
    assert not lock.lost(6)
    db.put("a", "2", condition=lock.condition)
"""


def test_the_children_of_a_holder_use_its_condition_but_cannot_release_its_lock(empty: Cluster) -> None:
    run(empty, "-c", LEADER)


def test_a_program_exits_without_closing_anything(empty: Cluster) -> None:
    program = "import mainstay_client as m; db = m.Client(); watch, scan = db.watch(), db.scan(); db.put('a', '1')"
    run(empty, "-c", program)
    run(empty, "-c", f"{program}; db.lock('lock', 60); quiet = db.watch('quiet'); quiet.poll(0.01)")


INTERRUPTED = """
import signal
from mainstay_client import Client

db = Client()
changes = db.watch()
signal.signal(signal.SIGALRM, signal.default_int_handler)
try:
    signal.setitimer(signal.ITIMER_REAL, 0.2)
    next(changes)
except KeyboardInterrupt:
    written = [db.put("a", "1").lsn for _ in range(3)]
assert [next(changes).lsn for _ in written] == written
"""


def test_a_watch_continues_after_an_interrupt(empty: Cluster) -> None:
    run(empty, "-c", INTERRUPTED)


def examples(page: str) -> list[str]:
    return re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


@pytest.mark.parametrize("page", ["client/python/README.md", "docs/guides/python.md"])
def test_the_examples_of_a_page_run(empty: Cluster, page: str) -> None:
    program = "\n".join(examples(page))
    assert "b'order/1' b'paid'\n" in run(empty, "-c", program)


def test_the_example_sells_each_seat_once(empty: Cluster) -> None:
    with Client(empty.endpoints, timeout=TIMEOUT) as db:
        for number in range(1, 10):
            db.put(f"seat/{number:02}", "Ada")
    printed = [run(empty, ROOT / "examples/tickets.py", buyer, empty.endpoints) for buyer in ("Zoe", "Bob")]
    assert printed == ["seat/10 sold to Zoe\n", "no seat for Bob\n"]


def test_the_package_has_the_version_of_the_server() -> None:
    files = [PACKAGE / "pyproject.toml", ROOT / "Cargo.toml"]
    package, server = (re.findall(r'^version = "(.*)"', file.read_text(), re.MULTILINE) for file in files)
    assert package == server == [mainstay_client.__version__]
