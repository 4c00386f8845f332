"""Real nodes for the tests. `MAINSTAY_BINARY` names the binary, by default that of `cargo build`."""

import http.client
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from mainstay_client.testing import TemporaryNode

ROOT = Path(__file__).resolve().parents[3]
BINARY = os.path.abspath(os.environ.get("MAINSTAY_BINARY", ROOT / "target/debug/mainstay"))
TIMEOUT = 120
"""Seconds for anything that must succeed, even on a busy machine."""

IS_PRIMARY = 'mainstay_role{role="primary"} 1.0'

T = TypeVar("T")


def until(check: Callable[[], T | None]) -> T:
    """Repeats a check until its result is true."""
    deadline = time.monotonic() + TIMEOUT
    while not (result := check()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.02)
    return result


def mainstay(*args: object, directory: Path | None = None) -> str:
    """Runs a command. Exit code 3 is a success with a warning."""
    done = subprocess.run([BINARY, *map(str, args)], cwd=directory, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode in (0, 3), done.stderr
    return done.stdout


class Node:
    """A node that keeps its ports and its data when it is restarted."""

    def __init__(self, directory: Path, number: int) -> None:
        # While these sockets are bound, the system gives their ports to no other program. A node can still listen.
        self._reserved = [socket.socket(), socket.socket(), socket.socket()]
        for reserved in self._reserved:
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind(("127.0.0.1", 0))
        self.endpoint, self.peer, self.http = (f"127.0.0.1:{s.getsockname()[1]}" for s in self._reserved)
        self.number = number
        self.data = directory / f"node{number}"
        self.log = directory / f"node{number}.log"
        self.args: list[object] = []
        self._running: TemporaryNode | None = None

    def start(self) -> None:
        """Returns when the node is ready for clients."""
        ports = ["--listen", self.endpoint, "--peer-listen", self.peer, "--http-listen", self.http]
        flags = ["--node-id", self.number, "--data", self.data, *ports, *self.args]
        self._running = TemporaryNode(*map(str, flags), binary=BINARY, timeout=TIMEOUT)

    def metrics(self) -> list[str]:
        connection = http.client.HTTPConnection(self.http, timeout=5)
        try:
            connection.request("GET", "/metrics")
            return connection.getresponse().read().decode().splitlines()
        except OSError:
            return []
        finally:
            connection.close()

    def metric(self, name: str) -> float:
        """A counter appears only after its first event."""
        return sum(float(line.removeprefix(name)) for line in self.metrics() if line.startswith(f"{name} "))

    def pause(self) -> None:
        assert self._running
        os.kill(self._running.pid, signal.SIGSTOP)
        os.waitpid(self._running.pid, os.WUNTRACED)

    def resume(self) -> None:
        assert self._running
        os.kill(self._running.pid, signal.SIGCONT)

    def kill(self) -> None:
        if running := self._running:
            self._running = None
            running.close()
            with self.log.open("a") as log:
                log.write(running.log())


class Cluster:
    """Nodes with a repository. They are not started yet."""

    def __init__(self, directory: Path, size: int, *args: object) -> None:
        directory.mkdir(exist_ok=True)
        self.repository = f"file://{directory}/bucket"
        self.nodes = [Node(directory, number + 1) for number in range(size)]
        self.endpoints = ",".join(node.endpoint for node in self.nodes)
        peers = ["--peers", ",".join(f"{node.number}={node.peer}" for node in self.nodes)] if size > 1 else []
        for node in self.nodes:
            node.args = ["--repository", self.repository, *peers, *args]

    def start(self) -> "Cluster":
        for node in self.nodes:
            node.start()
        return self

    def kill(self) -> None:
        for node in self.nodes:
            node.kill()

    def primary(self) -> Node:
        """Waits until every node has caught up, so that the cluster survives the loss of its primary."""
        wanted = {IS_PRIMARY, "mainstay_tolerated_failures 1.0"}
        return until(lambda: [node for node in self.nodes if wanted <= set(node.metrics())])[0]
