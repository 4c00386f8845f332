"""Requests and responses that get lost or are late, chosen one by one."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack

import grpc
import pytest
from conftest import Connect, NewCluster
from nodes import TIMEOUT, Cluster
from proxy import Lost, Proxy, Send

from mainstay_client import Client, Condition, ConditionFailed, Indeterminate, NeverRetry, Put, Write


@pytest.fixture
def proxy(shared: Cluster) -> Iterator[Proxy]:
    with Proxy(shared.endpoints) as proxy:
        yield proxy


@pytest.fixture
def remote(connect: Connect, db: Client, proxy: Proxy) -> Iterator[Client]:
    """A client of the same node as `db`, through the proxy."""
    with connect(proxy.endpoint, timeout=TIMEOUT) as client:
        yield client


def lose_response(send: Send) -> bytes:
    send()
    raise Lost


def test_a_retry_gets_the_result_of_the_first_attempt(remote: Client, proxy: Proxy) -> None:
    proxy.writes += [lose_response] * 3
    assert remote.write(Write().increment("n", 5).condition(Condition.absent("n"))).incremented == (5,)
    assert proxy.writes == []
    assert remote.increment("n") == 6


def test_a_late_attempt_cannot_succeed_after_its_condition_has_failed(db: Client, remote: Client, proxy: Proxy) -> None:
    held: list[Send] = []

    def hold(send: Send) -> bytes:
        held.append(send)
        raise Lost

    db.put("seat", "Ada")
    proxy.writes.append(hold)
    with pytest.raises(ConditionFailed):
        remote.put("seat", "Zoe", condition=Condition.absent("seat"))
    db.delete("seat")
    with pytest.raises(grpc.RpcError, match="arrived after a later one was refused"):
        held[0]()
    assert db.get("seat") is None


def test_only_the_first_read_after_an_unknown_outcome_waits_for_it(remote: Client, proxy: Proxy) -> None:
    remote.get("a")
    timed_out = threading.Event()

    def stall(send: Send) -> bytes:
        timed_out.wait(TIMEOUT)
        raise Lost

    proxy.writes.append(stall)
    with pytest.raises(Indeterminate):
        remote.put("a", "1", timeout=0.5)
    # On a busy machine, the write may not even have reached the proxy.
    proxy.writes.clear()
    timed_out.set()
    remote.get("a")
    with pytest.raises(NeverRetry):
        remote.write(Write())
    remote.get("a")
    assert [request.settled for request in proxy.gets] == [False, True, False]


def test_an_unknown_outcome_stays_unknown_after_a_refusal_that_is_not_final(remote: Client, proxy: Proxy) -> None:
    def lose_request(send: Send) -> bytes:
        raise Lost

    proxy.writes.append(lose_request)
    with pytest.raises(Indeterminate, match=r"a later attempt was refused.*no operation"):
        remote.write(Write())


@pytest.mark.parametrize(("reverse", "limit"), [(False, None), (True, None), (False, 23), (True, 24)])
def test_a_broken_scan_resumes_in_its_state(
    db: Client, remote: Client, proxy: Proxy, reverse: bool, limit: int | None
) -> None:
    # The shortest and the longest key end a page, too.
    keys = [b"", b"k/07".ljust(65535), *(f"k/{number:02}".encode() for number in range(40))]
    for key in keys:
        db.put(key, bytes(20_000 if key else 70_000))
    proxy.messages_per_stream = 1
    found = []
    for entry in remote.scan(reverse=reverse, limit=limit):
        found.append(entry.key)
        assert len(found) <= len(keys)
        db.write(Write().delete_prefix("k/").put("k/20+", "new"))
    assert found == sorted(keys, reverse=reverse)[:limit]


def test_a_call_leaves_a_silent_primary_whose_connection_stays_open(connect: Connect, new_cluster: NewCluster) -> None:
    cluster = new_cluster(3).start()
    primary = cluster.primary()
    ended = threading.Event()

    def fall_silent(send: Send) -> bytes:
        send()
        primary.kill()
        ended.wait()
        raise Lost

    with ExitStack() as stack:
        proxies = {node: stack.enter_context(Proxy(node.endpoint)) for node in cluster.nodes}
        stack.callback(ended.set)
        proxies[primary].writes.append(fall_silent)
        db = stack.enter_context(connect([proxy.endpoint for proxy in proxies.values()], timeout=TIMEOUT))
        assert [db.increment("n"), db.increment("n")] == [1, 2]


def test_a_client_works_through_one_replica(connect: Connect, new_cluster: NewCluster) -> None:
    cluster = new_cluster(3).start()
    primary = cluster.primary()
    replica = next(node for node in cluster.nodes if node is not primary)
    with Proxy(replica.endpoint) as proxy, connect(proxy.endpoint, timeout=TIMEOUT) as db, db.watch() as changes:
        assert db.increment("n") == 1
        proxy.writes.append(lose_response)
        assert db.increment("n") == 2
        assert [entry.value for entry in [*db.get_many(["n"]), *db.scan()]] == [b"2", b"2"]
        assert [next(changes).operations for _ in range(2)] == [(Put(b"n", n, None),) for n in (b"1", b"2")]
