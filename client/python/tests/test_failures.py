"""Failovers, restores and clusters that are down."""

import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import Connect, NewCluster
from nodes import TIMEOUT, Node, mainstay, until

from mainstay_client import Indeterminate, NeverRetry, NotExecuted, Put, Write


def test_each_increment_counts_once_while_primaries_are_killed_and_paused(
    connect: Connect, new_cluster: NewCluster
) -> None:
    cluster = new_cluster(3).start()
    counters = [b"n/0", b"n/1", b"n/2"]
    # For each thread: the counters, and the sums that were acknowledged.
    acknowledged: list[list[tuple[bytes, int]]] = [[] for _ in range(8)]
    stop = threading.Event()

    def count(results: list[tuple[bytes, int]]) -> None:
        while not stop.is_set():
            key = counters[len(results) % len(counters)]
            results.append((key, db.increment(key)))

    def watch() -> list[tuple[bytes, int]]:
        seen = []
        for change in changes:
            (put,) = change.operations
            assert isinstance(put, Put)
            if put.key == b"n/end":
                break
            seen.append((put.key, int(put.value)))
        return seen

    def all_threads_go_on() -> None:
        goals = [len(results) + 10 for results in acknowledged]
        until(lambda: all(len(r) >= goal or t.done() for r, goal, t in zip(acknowledged, goals, counting, strict=True)))

    with ThreadPoolExecutor(9) as threads, connect(cluster.endpoints, timeout=TIMEOUT) as db:
        changes = db.watch("n/")
        watching = threads.submit(watch)
        counting = [threads.submit(count, results) for results in acknowledged]
        for _ in range(2):
            all_threads_go_on()
            killed = cluster.primary()
            killed.kill()
            all_threads_go_on()
            killed.start()
            paused = cluster.primary()
            paused.pause()
            all_threads_go_on()
            paused.resume()
        all_threads_go_on()
        stop.set()
        for thread in counting:
            thread.result()
        db.put("n/end", "")
        seen = watching.result(TIMEOUT)
        for entry in db.get_many(counters):
            sums = list(range(1, int(entry.value) + 1))
            assert sorted(n for results in acknowledged for key, n in results if key == entry.key) == sums
            assert [n for key, n in seen if key == entry.key] == sums
        assert {key for key, _ in seen} == set(counters)


@pytest.mark.parametrize("failure", ["kill", "pause"])
def test_one_endpoint_is_enough_for_a_failover(connect: Connect, new_cluster: NewCluster, failure: str) -> None:
    primary = new_cluster(3).start().primary()
    with connect(primary.endpoint, timeout=TIMEOUT) as db:
        assert db.increment("n") == 1
        getattr(primary, failure)()
        assert db.increment("n") == 2


@pytest.mark.parametrize("is_restored", [False, True])
def test_the_address_of_a_member_never_leads_to_other_data(
    connect: Connect, new_cluster: NewCluster, is_restored: bool
) -> None:
    cluster = new_cluster(1).start()
    (primary,) = cluster.nodes
    member = Node(primary.data.parent, 2)
    cluster.nodes.append(member)
    member.args = ["--join", primary.peer, "--part", "learner"]
    member.start()
    mainstay("backup", "create", "--endpoints", primary.endpoint)
    with connect(primary.endpoint, timeout=TIMEOUT) as db:
        db.put("k", "ours", ack="archived")
        cluster.kill()
        shutil.rmtree(member.data)
        if is_restored:
            mainstay("restore", "--repository", cluster.repository, "--to-latest", "--data", member.data)
        member.args = []
        member.start()
        mainstay("put", "k", "other", "--endpoints", member.endpoint)
        with pytest.raises(NotExecuted) as failed:
            db.get("k", timeout=2)
        assert failed.value.code == "UNREACHABLE" and member.endpoint not in str(failed.value)
        primary.start()
        assert [entry.value for entry in db.scan()] == [b"ours"]


@pytest.mark.parametrize("failure", ["kill", "pause"])
def test_a_scan_continues_at_the_next_primary(connect: Connect, new_cluster: NewCluster, failure: str) -> None:
    cluster = new_cluster(3).start()
    with connect(cluster.endpoints, timeout=TIMEOUT) as db:
        # More than the buffers between node and client hold.
        keys = [f"k/{number:03}".encode() for number in range(200)]
        for key in keys:
            db.put(key, bytes(200_000))
        primary = cluster.primary()
        entries = db.scan("k/")
        found = [next(entries).key]
        getattr(primary, failure)()
        db.delete_prefix("k/")
        assert found + [entry.key for entry in entries] == keys


def test_one_endpoint_is_enough_to_find_the_primary(connect: Connect, new_cluster: NewCluster) -> None:
    cluster = new_cluster(3).start()
    primary = cluster.primary()
    replica = next(node for node in cluster.nodes if node is not primary)
    with connect(replica.endpoint, timeout=TIMEOUT) as db:
        db.put("a", "1")
        replica.kill()
        assert db.increment("a") == 2


def test_errors_tell_not_executed_from_unknown(connect: Connect, new_cluster: NewCluster) -> None:
    (node,) = new_cluster(1).nodes
    with connect(node.endpoint, timeout=TIMEOUT) as db:
        with pytest.raises(NotExecuted, match=f"{node.endpoint}") as error:
            db.increment("n", timeout=0.5)
        assert error.value.code == "UNREACHABLE"
        node.start()
        assert db.increment("n") == 1
        node.pause()
        with pytest.raises(Indeterminate):
            db.increment("n", timeout=0.5)
        with pytest.raises(NotExecuted):
            db.get("n", timeout=0.5)
        # The paused node has never read the request.
        node.kill()
        node.start()
        assert db.increment("n") == 2


def test_closing_ends_a_watch_that_waits_for_a_primary(connect: Connect, new_cluster: NewCluster) -> None:
    cluster = new_cluster(1).start()
    with ThreadPoolExecutor() as threads, connect(cluster.endpoints, timeout=3600) as db:
        changes = db.watch()
        cluster.kill()
        result = threads.submit(list, changes)
        with pytest.raises(NotExecuted):
            db.get("a", timeout=0.5)
        changes.close()
        assert result.result(TIMEOUT) == []


def test_a_timeout_names_the_level_that_a_write_has_waited_for(connect: Connect, new_cluster: NewCluster) -> None:
    cluster = new_cluster(3, "--mode", "async").start()
    with connect(cluster.endpoints, timeout=TIMEOUT) as db:
        db.put("a", "1", ack="replicated")
        for node in cluster.nodes:
            node.pause()
        with pytest.raises(Indeterminate, match="not replicated yet"):
            db.put("a", "2", ack="replicated", timeout=0.5)


def test_a_running_client_follows_a_restore(connect: Connect, new_cluster: NewCluster) -> None:
    cluster = new_cluster(3).start()
    with connect(cluster.endpoints, timeout=TIMEOUT) as db, ThreadPoolExecutor() as threads:
        db.put("order/1", "paid", ack="archived")
        good = db.write(Write().increment("orders")).lsn
        changes = db.watch("order/")
        db.delete_prefix("order/", ack="archived")
        assert next(changes).lsn > good
        cluster.kill()
        with pytest.raises(NotExecuted):
            db.get("orders", timeout=0.5)
        waiting = threads.submit(db.increment, "orders")

        for node in cluster.nodes:
            shutil.rmtree(node.data)
        mainstay("restore", "--repository", cluster.repository, "--to-lsn", good, "--data", cluster.nodes[0].data)
        cluster.nodes[0].args.append("--take-over")
        cluster.start()

        assert waiting.result(TIMEOUT) == 2
        assert [entry.value for entry in db.scan("order/")] == [b"paid"]
        # The watch has seen a delete that no longer exists.
        with pytest.raises(NeverRetry) as error:
            next(changes)
        assert error.value.code == "LOG_GONE"


def test_a_client_says_that_it_must_be_replaced_after_the_disks_were_set_back(
    connect: Connect, new_cluster: NewCluster
) -> None:
    cluster = new_cluster(1)
    # A repository would keep the node from leading with old data.
    cluster.nodes[0].args.clear()
    data = cluster.nodes[0].data
    cluster.start().kill()
    image = shutil.copytree(data, data.with_name("image"))
    with connect(cluster.start().endpoints, timeout=TIMEOUT) as earlier:
        earlier.put("a", "0")
    # Each start raises the epoch.
    cluster.kill()
    with connect(cluster.start().endpoints, timeout=TIMEOUT) as db:
        db.put("a", "1")
        cluster.kill()
        with pytest.raises(NotExecuted):
            db.get("a", timeout=0.5)
        shutil.rmtree(data)
        shutil.move(image, data)
        cluster.nodes[0].args.append("--moved")
        cluster.start()

        def refusal() -> str:
            with pytest.raises(NotExecuted) as error:
                db.put("a", "2", timeout=0.5)
            return str(error.value)

        until(lambda: "rolled back to older disks, and the application needs a new client" in refusal())
    with connect(cluster.endpoints, timeout=TIMEOUT) as new:
        assert new.get("a") is None


def test_a_client_never_returns_to_an_old_timeline_or_another_cluster(
    connect: Connect, new_cluster: NewCluster
) -> None:
    old, restored = new_cluster(1).start(), new_cluster(1)
    with connect([old.endpoints, restored.endpoints], timeout=TIMEOUT) as db:
        db.put("a", "1", ack="archived")
        old.kill()
        (node,) = restored.nodes
        mainstay("restore", "--repository", old.repository, "--to-latest", "--data", node.data)
        node.start()
        assert db.get("a")

        def refuses(why: str) -> bool:
            with pytest.raises(NotExecuted) as error:
                db.get("a", timeout=1)
            return error.value.code == "WRONG_CLUSTER" and why in str(error.value)

        node.kill()
        old.start()
        until(lambda: refuses("old timeline"))
        shutil.rmtree(node.data)
        node.args = []
        node.start()
        until(lambda: refuses("belongs to cluster"))


def test_a_watch_notices_that_the_disk_was_set_back(connect: Connect, new_cluster: NewCluster) -> None:
    (node,) = new_cluster(1).nodes
    node.args, copy = [], node.data.with_name("copy")
    node.start()
    node.kill()
    shutil.copytree(node.data, copy)
    node.start()
    with connect(node.endpoint, timeout=TIMEOUT) as db, db.watch() as changes:
        db.put("a", "lost")
        next(changes)
        node.kill()
        shutil.rmtree(node.data)
        copy.rename(node.data)
        node.args = ["--moved"]
        node.start()
        for _ in range(3):
            db.put("a", "other")
        with pytest.raises(NeverRetry, match="rolled back"):
            next(changes)
