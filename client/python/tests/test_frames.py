"""Gets and writes as frames: when a client uses them, and that calls behave as they do over gRPC."""

import asyncio
import math
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import Connect, NewCluster
from line import Line, until_frames, until_shared, uses_frames
from nodes import TIMEOUT, Cluster, until
from programs import Programs
from proxy import Proxy

from mainstay_client import (
    AsyncClient,
    Client,
    Condition,
    ConditionFailed,
    Indeterminate,
    NeverRetry,
    NotExecuted,
    Write,
    _wire,
)

PREFACE = b"MAINSTAY * FRAMES/01\r\n\r\n"


@pytest.fixture
def line(empty: Cluster) -> Iterator[Line]:
    with Line(empty.endpoints, 1e9) as line:
        yield line


@pytest.fixture
def framed(connect: Connect, db: Client, line: Line) -> Iterator[Client]:
    """A client of the same node as `db` that uses frames."""
    with connect(line.endpoint, timeout=TIMEOUT) as client:
        until_shared(client, line)
        yield client


def value(db: Client, key: str) -> bytes | None:
    entry = db.get(key)
    return entry.value if entry else None


def test_a_busy_client_gets_and_writes_without_grpc(framed: Client, line: Line) -> None:
    def round_trip(size: int) -> bool:
        until_frames(framed, line)
        before, content = sum(link.bytes_sent for link in line.framed()), os.urandom(size)
        framed.put("a", content)
        assert value(framed, "a") == content
        return sum(link.bytes_sent for link in line.framed()) - before > size

    # Around the sizes at which a length needs another byte, and at which a frame needs a buffer of its own.
    for size in [0, *range(70, 135, 4), *range(16_320, 16_390, 4), *range(65_490, 65_540), 16 << 20]:
        until(lambda: round_trip(size))  # noqa: B023


def test_refusals_are_the_same_as_over_grpc(framed: Client, db: Client) -> None:
    version = framed.put("a", "1").lsn
    with pytest.raises(ConditionFailed) as failed:
        framed.put("a", "2", condition=Condition.absent("a"))
    assert failed.value.current and (failed.value.current.version, failed.value.current.value) == (version, b"1")
    # The node ends the connection without a reply to this one.
    many_parts = Write()
    for _ in range(300_000):
        many_parts.delete("")
    for write in [Write(), Write().put(bytes(65536), ""), many_parts]:
        errors = []
        for client in (framed, db):
            with pytest.raises(NeverRetry) as refused:
                client.write(write)
            errors.append((refused.value.code, str(refused.value)))
        assert errors[0] == errors[1]


def test_concurrent_calls_get_their_own_replies(framed: Client) -> None:
    def work(number: int) -> None:
        for size in (10, 300_000, 1000, 70_000, 0) * 3:
            content = os.urandom(size)
            framed.put(f"k/{number}", content)
            assert value(framed, f"k/{number}") == content

    with ThreadPoolExecutor(80) as threads:
        list(threads.map(work, range(80)))


def test_a_client_stays_with_grpc_behind_a_proxy_for_grpc(connect: Connect, empty: Cluster) -> None:
    with Proxy(empty.endpoints) as proxy, Line(proxy.endpoint, 1e9) as line, connect(line.endpoint) as db:
        assert [db.increment("n") for _ in range(200)] == list(range(1, 201))
        assert line.framed() == []


@pytest.mark.parametrize("target", ["another node", "HTTP"])
def test_a_client_stays_with_grpc_if_its_next_connection_leads_elsewhere(
    connect: Connect, empty: Cluster, line: Line, new_cluster: NewCluster, target: str
) -> None:
    # That port answers as a proxy does, with an error of HTTP.
    elsewhere = empty.nodes[0].http if target == "HTTP" else new_cluster(1).start().endpoints
    with connect(line.endpoint, timeout=TIMEOUT, token="secret", token_without_tls=True) as db:
        db.put("n", "0")
        line.divert(elsewhere)
        until(lambda: [db.get("n") for _ in range(40)] and any(link.is_closed for link in line.framed()))
        assert [db.increment("n") for _ in range(100)] == list(range(1, 101))
        assert {link.bytes_sent for link in line.framed()} == {len(PREFACE)}


def test_a_write_whose_connection_breaks_is_executed_once(framed: Client, db: Client, line: Line) -> None:
    line.loses_framed_replies = True
    with ThreadPoolExecutor(4) as threads:
        sums = threads.map(framed.increment, ["n"] * 4)
        until(lambda: value(db, "n") == b"4")
        line.cut_frames()
        assert sorted(sums) == [1, 2, 3, 4]
    assert framed.increment("n") == 5


def test_a_write_whose_connection_breaks_stays_unknown(connect: Connect, new_cluster: NewCluster) -> None:
    cluster = new_cluster(1).start()
    with Line(cluster.endpoints, 1e9) as line, connect(line.endpoint) as db, ThreadPoolExecutor(4) as threads:
        until_shared(db, line)
        cluster.nodes[0].pause()
        before = line.bytes_read
        writes = [threads.submit(db.put, "a", bytes(10_000), timeout=5) for _ in range(4)]
        until(lambda: line.bytes_read > before + 40_000)
        cluster.kill()
        assert [type(write.exception(TIMEOUT)) for write in writes] == [Indeterminate] * 4


def test_a_connection_that_the_node_has_closed_does_not_make_a_write_unknown(framed: Client, line: Line) -> None:
    # As a node does when it is short of connections. After an unknown attempt, this refusal would not be final.
    line.cut_frames()
    with pytest.raises(NeverRetry, match="no operation"):
        framed.write(Write())
    assert framed.increment("n") == 1


def test_an_idle_client_closes_its_frames_and_opens_them_again(framed: Client, line: Line) -> None:
    until(lambda: all(link.is_closed for link in line.framed()))
    assert framed.increment("n") == 1
    until_frames(framed, line)


def test_a_call_replaces_a_connection_that_was_dropped(framed: Client, line: Line) -> None:
    line.drop_connections()
    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(framed.increment, ["n"] * 4)) == [1, 2, 3, 4]


def test_a_call_outlasts_the_patience_of_the_node(
    connect: Connect, empty: Cluster, db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_wire, "_IDLE_MAX", math.inf)
    content = os.urandom(2 << 20)
    db.put("a", content)
    with Line(empty.endpoints, 1e9) as line, connect(line.endpoint, timeout=TIMEOUT) as remote:
        until_frames(remote, line)
        line.rate, before = 120_000, line.bytes_read
        assert value(remote, "a") == content
        assert line.bytes_read - before < 1.02 * len(content), "the first attempt has failed"
        assert uses_frames(remote, line), "the node has closed the connection"


def test_a_late_reply_does_not_reach_the_next_call(connect: Connect, new_cluster: NewCluster) -> None:
    (node,) = new_cluster(1).start().nodes
    with Line(node.endpoint, 1e9) as line, connect(line.endpoint, timeout=TIMEOUT) as db:
        db.write(Write().put("a", "1").put("b", "2"))
        for call, kind in [("get", NotExecuted), ("delete", Indeterminate)]:
            until_frames(db, line)
            node.pause()
            with pytest.raises(kind) as error:
                getattr(db, call)("a", timeout=0.5)
            assert error.value.code == "TIMEOUT"
            node.resume()
            assert value(db, "b") == b"2"


@pytest.mark.parametrize("size", [1, 15 << 20])
def test_a_call_leaves_a_frozen_primary(
    connect: Connect, new_cluster: NewCluster, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    # Now only the search for a new primary can end the call.
    monkeypatch.setattr(_wire, "_SILENCE_MAX", math.inf)
    primary = new_cluster(3).start().primary()
    with Line(primary.endpoint, 1e9) as line, connect(line.endpoint, timeout=TIMEOUT) as db:
        until_shared(db, line)
        primary.pause()
        with ThreadPoolExecutor(3) as threads:
            written = threads.map(db.write, [Write().put("a", bytes(size)).increment("n")] * 3)
            assert sorted(each.incremented for each in written) == [(1,), (2,), (3,)]
        until(lambda: all(link.is_closed for link in line.framed()))


def test_closing_ends_a_call_and_leaves_no_connection_or_thread(
    connect: Connect, line: Line, db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("_SILENCE_MAX", "_IDLE_MAX"):
        monkeypatch.setattr(_wire, name, math.inf)
    others = set(threading.enumerate())
    with ThreadPoolExecutor(4) as threads:
        with connect(line.endpoint, timeout=3600) as client:
            until_shared(client, line)
            line.loses_framed_replies = True
            writes = [threads.submit(client.increment, "n") for _ in range(4)]
            until(lambda: value(db, "n") == b"4")
        assert [type(write.exception(TIMEOUT)) for write in writes] == [Indeterminate] * 4
    until(lambda: all(link.is_closed for link in line.framed()))
    until(lambda: not any(thread.name.startswith("mainstay") for thread in set(threading.enumerate()) - others))


def test_canceled_tasks_do_not_disturb_others_and_their_queued_writes_are_not_sent(line: Line) -> None:
    async def main() -> None:
        async with AsyncClient(line.endpoint, timeout=TIMEOUT) as db:
            while not any(link.bytes_sent > 20_000 for link in line.framed()):
                await db.get(bytes(1000))
            content = os.urandom(15 << 20)
            writes = [asyncio.create_task(db.put(f"k/{number}", content)) for number in range(8)]
            counting = asyncio.gather(*(db.increment("n") for _ in range(100)))
            # The tasks start, and then the first frame fills the socket.
            for _ in range(2):
                await asyncio.sleep(0)
            for write in writes:
                write.cancel()
            assert sorted(await counting) == list(range(1, 101))
            assert sum(link.bytes_sent for link in line.framed()) < 7 * len(content)
            assert all([entry.value == content async for entry in db.scan("k/")])

    asyncio.run(main())


PRELUDE = """
import os, sys, threading
from mainstay_client import Client

db = Client(sys.argv[1], timeout=120)
db.put("a", "1"), db.put("b", "2")

def read_until(key):
    while not db.get(key):
        pass

def readers(key):
    threads = [threading.Thread(target=read_until, args=[key]) for _ in range(3)]
    for thread in threads:
        thread.start()
    return threads

for thread in readers("start"):
    thread.join()
"""

# A trace function raises the exception before one line of a call after the other, or makes another call there.
INTERRUPTED = """
def interrupt(frame, event, argument):
    global left
    is_ours = "mainstay_client" in frame.f_code.co_filename and frame.f_code.co_name != "__del__"
    if is_ours and event == "line" and (left := left - 1) == 0:
        {action}
    return interrupt

def uses_grpc():
    modules = set()
    sys.settrace(lambda frame, *_: modules.add(frame.f_globals.get("__name__")))
    assert db.get("b").value == b"2"
    sys.settrace(None)
    return "grpc._channel" in modules

for line in range(1, 10_000):
    while uses_grpc():
        pass
    left = line
    try:
        sys.settrace(interrupt)
        found = db.get("a")
        sys.settrace(None)
    except (KeyboardInterrupt, TimeoutError):
        continue
    assert found.value == b"1"
    if left > 0:
        break
    assert {goes_on}, "the exception was lost"
db.put("end", "")
"""

FORKS = """
children = []
for number in range(4):
    if (child := os.fork()) == 0:
        db.put(f"k/{number}", str(number))
        assert all(db.get(f"k/{number}").value == b"%d" % number for _ in range(500))
        if number % 2:
            db.close()
        sys.exit()
    children.append(child)
    assert all(db.get("a").value == b"1" for _ in range(100))
assert [os.waitpid(child, 0)[1] for child in children] == [0] * 4
assert db.increment("n") == 1
"""

AT_EXIT = """
class Resource:
    def __del__(self, db=db):
        print(db.increment("n"))
        db.close()

resource = Resource()
"""

GREENLETS = """
import gevent

def work(number):
    for _ in range(20):
        db.put(f"k/{number}", str(number))
        with gevent.Timeout(0.0001, False):
            db.get("a")
        assert db.get(f"k/{number}").value == b"%d" % number

gevent.joinall([gevent.spawn(work, number) for number in range(100)], raise_error=True)
other = gevent.spawn_later(0.01, db.put, "done", "")
while not db.get("done"):
    pass
"""

PATCH = "from gevent import monkey; monkey.patch_all()"
PROGRAMS = {
    "Ctrl-C": PRELUDE + INTERRUPTED.format(action="raise KeyboardInterrupt", goes_on=False),
    "Ctrl-C among threads": PRELUDE
    + 'readers("end")'
    + INTERRUPTED.format(action="raise KeyboardInterrupt", goes_on=False),
    "a handler that raises": PRELUDE + INTERRUPTED.format(action="raise TimeoutError", goes_on=False),
    "a handler that calls": PRELUDE + INTERRUPTED.format(action="assert db.get('b').value == b'2'", goes_on=True),
    "forks": PRELUDE + FORKS,
    "a destructor at exit": PRELUDE + AT_EXIT,
    "greenlets": PATCH + PRELUDE + GREENLETS,
    "forks under gevent": PATCH + PRELUDE + FORKS,
    "no poll, as on Windows": "import select; del select.poll" + PRELUDE + "db.put('a', bytes(15 << 20))",
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_with_frames_survives(
    empty: Cluster, line: Line, name: str, capfd: pytest.CaptureFixture[str]
) -> None:
    with Programs(empty) as programs, Client(empty.endpoints, timeout=TIMEOUT) as db:
        program = programs.start("-c", PROGRAMS[name], line.endpoint)
        until(lambda: sum(link.bytes_sent > 1000 for link in line.framed()) >= 2)
        db.put("start", "")
        assert program.finish() == ("1\n" if "exit" in name else "")
    assert "Traceback" not in capfd.readouterr().err
