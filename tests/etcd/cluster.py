"""Runs three Mainstay nodes with an etcd port, for the scripts in this directory."""

import contextlib
import json
import os
import pathlib
import random
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request

BINARY = os.environ.get("MAINSTAY_BINARY", pathlib.Path(__file__).resolve().parents[2] / "target/debug/mainstay")
PATIENCE_S = 120
STARTED = time.monotonic()
# Below the ports that the system gives to outgoing connections, so that a restarted process finds its port free.
PORTS = iter(random.sample(range(20000, 32000), 1000))
os.environ["no_proxy"] = "127.0.0.1"


def lacks(missing):
    sys.exit(f"install {missing} to run this test")


def passed(what):
    print(f"ok {time.monotonic() - STARTED:3.0f} s  {what}", flush=True)


def free_address():
    for port in PORTS:
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return f"127.0.0.1:{port}"
    sys.exit("no port is free")


def until(what, ask):
    """Returns the first result of `ask` that is true. A failed connection or command counts as false."""
    end = time.monotonic() + PATIENCE_S
    while True:
        try:
            if last := ask():
                return last
        except (OSError, subprocess.CalledProcessError) as error:
            last = error
        assert time.monotonic() < end, f"timed out while waiting for {what}; last result: {last}"
        time.sleep(0.2)


def fetch(address, path, body=None):
    data = None if body is None else json.dumps(body).encode()
    with urllib.request.urlopen(f"http://{address}{path}", data, timeout=PATIENCE_S) as answer:
        return answer.read().decode()


class Node:
    def __init__(self, number, directory, peers):
        self.number = number
        self.etcd = free_address()
        self.log = directory / f"node{number}.log"
        self.command = [BINARY, "server", "--node-id", str(number), "--data", directory / f"node{number}"]
        self.command += ["--listen", free_address(), "--http-listen", "127.0.0.1:0", "--etcd-listen", self.etcd]
        self.command += ["--peer-listen", peers[number], "--peers", ",".join(f"{n}={a}" for n, a in peers.items())]
        self.start()

    def start(self):
        with open(self.log, "a") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)

    def kill(self):
        self.process.kill()
        self.process.wait()


def primary(nodes):
    """Waits until all running nodes are healthy and name the same running primary."""
    running = {str(node.number): node for node in nodes if node.process.poll() is None}

    def agreed():
        for node in running.values():
            fetch(node.etcd, "/health")
        named = {json.loads(fetch(node.etcd, "/v3/maintenance/status", {})).get("leader") for node in running.values()}
        return len(named) == 1 and running.get(named.pop())

    return until("a primary", agreed)


@contextlib.contextmanager
def cluster():
    """Yields a directory and the nodes. After a failure, prints the ends of all logs in the directory."""
    directory = pathlib.Path(tempfile.mkdtemp(prefix="mainstay-"))
    peers = {number: free_address() for number in (1, 2, 3)}
    nodes = [Node(number, directory, peers) for number in peers]
    try:
        primary(nodes)
        yield directory, nodes
    except Exception:
        for log in sorted(directory.glob("*.log")):
            print(f"-- {log.name}", *log.read_text().splitlines()[-40:], sep="\n")
        raise
    finally:
        for node in nodes:
            node.kill()
        shutil.rmtree(directory, ignore_errors=True)
