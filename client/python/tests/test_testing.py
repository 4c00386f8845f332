"""The temporary node."""

import http.client
import os
import socket
import tempfile
from pathlib import Path

import pytest
from nodes import BINARY, TIMEOUT, Cluster, until
from programs import Programs

from mainstay_client import Client
from mainstay_client.testing import TemporaryNode


@pytest.fixture
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory in which nodes get theirs."""
    (directory := tmp_path / "temporary files").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(directory))
    return directory


def has_ended(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    return False


def test_nodes_are_separate_and_leave_nothing_behind(temporary: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(Path(BINARY).parent))
    monkeypatch.setenv("MAINSTAY__ARCHIVE__REPOSITORY", f"file://{temporary}/real")
    with TemporaryNode() as first, TemporaryNode() as second:
        with Client(first.endpoint, timeout=TIMEOUT) as one, Client(second.endpoint, timeout=TIMEOUT) as other:
            one.put("a", "1")
            assert other.get("a") is None
        web = http.client.HTTPConnection(first.http_endpoint, timeout=TIMEOUT)
        web.request("GET", "/v1/kv/a")
        assert web.getresponse().read() == b"1"
        web.close()
        assert len(list(temporary.iterdir())) == 2
    first.close()
    assert (has_ended(first.pid), has_ended(second.pid), list(temporary.iterdir())) == (True, True, [])
    assert "created the cluster" in first.log()


def test_a_node_that_does_not_start_says_why(temporary: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(RuntimeError, match="no-such-flag"):
        TemporaryNode("--no-such-flag", binary=BINARY)
    silent = tmp_path / "silent"
    monkeypatch.setenv("MAINSTAY_BINARY", str(silent))
    with pytest.raises(FileNotFoundError, match="silent"):
        TemporaryNode()
    silent.write_text("#!/bin/sh\nexec sleep 600\n")
    silent.chmod(0o755)
    with pytest.raises(RuntimeError, match=r"not ready after 0\.1 s"):
        TemporaryNode(timeout=0.1)
    assert list(temporary.iterdir()) == []


OWNER = """
import os, sys, tempfile
from concurrent.futures import ThreadPoolExecutor
from mainstay_client.testing import TemporaryNode

tempfile.tempdir = sys.argv[2]
with ThreadPoolExecutor() as threads:
    node = threads.submit(TemporaryNode, binary=sys.argv[1]).result()
with node:
    if os.fork() == 0:
        sys.exit()
    os.wait()
    print(node.endpoint)
    input()
"""


def test_a_node_outlives_threads_and_forked_children_but_not_its_process(shared: Cluster, temporary: Path) -> None:
    def is_refused() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) != 0

    with Programs(shared) as programs:
        owner = programs.start("-c", OWNER, BINARY, str(temporary))
        host, _, port = owner.line().partition(":")
        with Client(f"{host}:{port}", timeout=TIMEOUT) as db:
            db.put("a", "1")
        assert len(list(temporary.iterdir())) == 1
        owner.kill()
        until(is_refused)
