"""Calls in signal handlers and destructors, and under gevent."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from conftest import NewCluster
from nodes import TIMEOUT, Cluster, mainstay
from programs import Programs, run

from mainstay_client import Client

# A signal can arrive before any line. A trace function runs the handler before each one, also in gRPC and `threading`.
EVERY_LINE = """
import sys
from mainstay_client import Client, NotExecuted

db = Client(timeout=120)
start = db.put("n", "0").lsn
changes = db.watch("n")
seen, failed = set(), set()

def write(place):
    assert db.increment("n") == len(seen)

def stream(place):
    try:
        assert next(db.scan("n", timeout=1)).value == b"0"
        assert changes.poll(0.001) is None
    except NotExecuted:
        # Streams need a mutex that gRPC has for the whole process.
        failed.add(place)

def handler(frame, event, argument):
    if (place := (frame.f_code, frame.f_lineno)) not in seen:
        seen.add(place)
        {call}(place)
    return handler

sys.settrace(handler)
db.put("a", "1")
assert db.get("a").value == b"1"
assert [entry.value for entry in db.scan("a")] == [b"1"]
with db.lock("lock", 60), db.watch("a", after=start) as own:
    assert next(own).operations[0].value == b"1"
sys.settrace(None)
assert len(failed) < len(seen) / 10, failed
print(len(seen))
"""


@pytest.mark.parametrize("call", ["write", "stream"])
def test_a_call_ends_in_the_middle_of_another_one(empty: Cluster, call: str) -> None:
    assert int(run(empty, "-c", EVERY_LINE.format(call=call))) > 300


TERMINATED = """
import signal
from mainstay_client import Client, NeverRetry

handlers = [signal.getsignal(number) for number in signal.valid_signals()]
db = Client(timeout=120)
lock = db.lock("lock", 3600)
assert handlers == [signal.getsignal(number) for number in signal.valid_signals()]
signal.signal(signal.SIGALRM, lambda *_: db.close())
try:
    signal.setitimer(signal.ITIMER_REAL, 0.2)
    {call}
except NeverRetry as error:
    print(error.code, Client().get("lock"))
"""


@pytest.mark.parametrize("call", ["next(db.watch('quiet'))", "db.lock('lock', 3600)", "while True: db.get('a')"])
def test_a_signal_handler_closes_the_client(empty: Cluster, call: str) -> None:
    assert run(empty, "-c", TERMINATED.format(call=call)) == "CLOSED None\n"


DESTRUCTOR = """
import threading, time
from mainstay_client import Client, NeverRetry

class Resource:
    def __init__(self):
        self.db, self.unused = Client(timeout=3600), Client(timeout=3600)
        self.db.put("a", "1")
        self.lock, self.changes = self.db.lock("lock", 3600), self.db.watch()

    def __del__(self):
        self.db.delete("a")
        for needs_thread in (self.db.scan, lambda: self.unused.get("a")):
            try:
                needs_thread()
            except NeverRetry as error:
                print(error.code)
        self.db.close()

resource = Resource()
while {waits} and any(thread.name == "mainstay-watchdog" for thread in threading.enumerate()):
    time.sleep(0.02)
"""


@pytest.mark.parametrize("waits", [False, True])
def test_a_destructor_at_exit_works_or_raises(empty: Cluster, waits: bool) -> None:
    assert run(empty, "-c", DESTRUCTOR.format(waits=waits)) == "CLOSED\nCLOSED\n"
    with Client(empty.endpoints, timeout=TIMEOUT) as db:
        assert list(db.scan()) == []


GEVENT = """
{early}
from gevent import monkey
monkey.patch_all()
import gevent, gevent.socket, sys
from mainstay_client import Client

db = Client(timeout=120)
lock = db.lock("lock", 3600)
changes = db.watch("n")
watcher = gevent.spawn(lambda: [next(changes).operations[0].value for _ in range(300)])
with gevent.Timeout(0.2, False):
    next(db.watch("quiet"))
print("ready")
gevent.socket.wait_read(sys.stdin.fileno())
# More than gevent's pool has threads.
writers = [gevent.spawn(db.increment, "n") for _ in range(300)]
assert sorted(writer.get() for writer in writers) == list(range(1, 301))
assert watcher.get() == [b"%d" % n for n in range(1, 301)]
assert changes.poll(0.05) is None
lock.unlock()
"""


@pytest.mark.parametrize("early", ["", "import mainstay_client"])
def test_greenlets_watch_and_write_through_a_failover(new_cluster: NewCluster, early: str) -> None:
    cluster = new_cluster(3).start()
    # Without pings, only the search for a new primary can end the calls to the paused one.
    no_pings = "from mainstay_client import _node; _node._OPTIONS[:] = [o for o in _node._OPTIONS if '_ms' not in o[0]]"
    with Programs(cluster) as programs:
        program = programs.start("-c", GEVENT.format(early=early).replace("db = ", f"{no_pings}\ndb = "))
        assert program.line() == "ready"
        cluster.primary().pause()
        program.finish()


GEVENT_WORKERS = """
from gevent import monkey
monkey.patch_all()
import os, sys
from mainstay_client import Client

db = Client(timeout=120)
for number in range(10):
    db.increment("n")
    if number % 2:
        db.close()
        db = Client(timeout=120)
    if (child := os.fork()) == 0:
        db.increment("n")
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0
print(db.increment("n"))
"""


def test_workers_under_gevent_connect_and_exit_after_their_parent_has_made_calls(empty: Cluster) -> None:
    assert run(empty, "-c", GEVENT_WORKERS) == "21\n"


@pytest.fixture
def other_service(tmp_path: Path) -> Iterator[tuple[str, Path]]:
    """The address and the CA of a gRPC service that responds with the token of each call."""
    for command in ["create-ca", "create-node other --host 127.0.0.1"]:
        mainstay("cert", *command.split(), directory=tmp_path)
    key, cert = ((tmp_path / f"certs/other.{end}").read_bytes() for end in ("key", "crt"))

    def token(_: bytes, call: grpc.ServicerContext) -> bytes:
        return str(dict(call.invocation_metadata())["token"]).encode()

    service = grpc.method_handlers_generic_handler("other", {"Token": grpc.unary_unary_rpc_method_handler(token)})
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, [service])
        port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(key, cert)]))
        server.start()
        yield f"127.0.0.1:{port}", tmp_path / "certs/ca.crt"
        server.stop(None).wait()


GEVENT_NEIGHBOR = """
from gevent import monkey
monkey.patch_all()
import gevent, grpc, os, sys
from grpc.experimental.gevent import init_gevent
from mainstay_client import Client

db = Client(timeout=120)
token = lambda: "secret"

def connect():
    tls = grpc.ssl_channel_credentials(open(sys.argv[2], "rb").read())
    plugin = grpc.metadata_call_credentials(lambda _, done: done([("token", token())], None))
    return grpc.secure_channel(sys.argv[1], grpc.composite_channel_credentials(tls, plugin))

def call(channel):
    assert channel.unary_unary("/other/Token")(b"", timeout=30) == b"secret"

def put():
    db.put("token", "secret")

def fork():
    if (child := os.fork()) == 0:
        put()
        call(connect())
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0
"""


@pytest.mark.parametrize(
    "steps",
    [
        "other = connect(); call(other); put()",
        "put(); other = connect()",
        "first = connect(); put(); first.close(); other = connect()",
        "other = connect(); put(); db.close()",
        "init_gevent(); other = connect(); call(other); put(); db.close()",
        "put(); other = connect(); init_gevent()",
        "put(); other = connect(); token = lambda: db.get('token').value.decode()",
        "other = connect(); put(); fork()",
        "put(); other = connect(); fork()",
        "other = connect(); gevent.get_hub().threadpool.apply(lambda: (put(), db.watch().poll(0.01)))",
    ],
)
def test_other_channels_keep_working_under_gevent(empty: Cluster, other_service: tuple[str, Path], steps: str) -> None:
    run(empty, "-c", f"{GEVENT_NEIGHBOR}{steps}; call(other); call(other)", *other_service)
