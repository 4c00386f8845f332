"""Lines that are slow, or that lose a connection without an error."""

import os

import pytest
from conftest import Connect
from line import Line
from nodes import TIMEOUT, Cluster

from mainstay_client import Client, _node


@pytest.mark.skipif(not _node.FIXED_WINDOW, reason="this version of gRPC has no fixed window")
def test_a_large_value_arrives_over_a_slow_line(db: Client, connect: Connect, empty: Cluster) -> None:
    value = os.urandom(4 << 20)
    db.put("a", value)
    with Line(empty.endpoints, 250_000, 0.02) as line, connect(line.endpoint, timeout=TIMEOUT) as remote:
        assert [entry.value == value for entry in remote.get_many(["a"])] == [True]
        assert line.bytes_read < 1.02 * len(value), "the first attempt has failed"


def test_a_watch_replaces_a_connection_that_was_dropped(db: Client, connect: Connect, empty: Cluster) -> None:
    with Line(empty.endpoints, 1e9) as line, connect(line.endpoint, timeout=TIMEOUT) as remote:
        changes = remote.watch()
        line.drop_connections()
        assert db.put("a", "1").lsn == next(changes).lsn
