"""Whole programs: workers that are forked, programs that exit, and the examples of the manual."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import NewCluster
from nodes import ROOT, TIMEOUT, Cluster

from mainstay_client import Client

PACKAGE = ROOT / "client/python"


def run(cluster: Cluster, *args: str | Path) -> str:
    env = {**os.environ, "MAINSTAY_ENDPOINTS": cluster.endpoints, "PYTHONPATH": str(PACKAGE)}
    done = subprocess.run([sys.executable, *args], env=env, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0, done.stderr
    return done.stdout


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
def test_forked_workers_have_their_own_sessions(db: Client, shared: Cluster, before: str, client: str) -> None:
    assert run(shared, "-c", WORKERS.format(before=before, client=client)) == "81\n"


def test_a_program_forks_right_after_a_call(db: Client, shared: Cluster, new_cluster: NewCluster) -> None:
    # The client still waits for the answer of this node when the call returns.
    (silent,) = new_cluster(1).start().nodes
    silent.pause()
    before = f"db = Client('{shared.endpoints},{silent.endpoint}'); db.get('a')"
    assert run(shared, "-c", WORKERS.format(before=before, client="Client()")) == "81\n"


def test_a_program_exits_without_closing_anything(db: Client, shared: Cluster) -> None:
    program = "import mainstay_client as m; db = m.Client(); watch, scan = db.watch(), db.scan(); db.put('a', '1')"
    run(shared, "-c", program)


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


def test_a_watch_continues_after_an_interrupt(db: Client, shared: Cluster) -> None:
    run(shared, "-c", INTERRUPTED)


@pytest.mark.parametrize("page", ["client/python/README.md", "docs/guides/python.md"])
def test_the_examples_of_a_page_run(db: Client, shared: Cluster, page: str) -> None:
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    assert "b'order/1' b'paid'\n" in run(shared, "-c", "\n".join(blocks))


def test_the_example_sells_each_seat_once(db: Client, shared: Cluster) -> None:
    for number in range(1, 10):
        db.put(f"seat/{number:02}", "Ada")
    printed = [run(shared, ROOT / "examples/tickets.py", buyer, shared.endpoints) for buyer in ("Zoe", "Bob")]
    assert printed == ["seat/10 sold to Zoe\n", "no seat for Bob\n"]


def test_the_package_has_the_version_of_the_server() -> None:
    files = [PACKAGE / "pyproject.toml", ROOT / "Cargo.toml"]
    package, server = (re.findall(r'^version = "(.*)"', file.read_text(), re.MULTILINE) for file in files)
    assert package == server
