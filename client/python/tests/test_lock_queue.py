"""Many waiters of one client for the same lock."""

import asyncio
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import Connect, NewCluster
from nodes import TIMEOUT, Cluster, until
from programs import Programs
from proxy import Lost, Proxy, Send

from mainstay_client import AsyncClient, Client, NotExecuted

HOUR = 3600
"""A lease that only a release can end during a test."""


def refused_claims(cluster: Cluster) -> int:
    return int(cluster.nodes[0].metric('mainstay_requests_total{operation="write",result="CONDITION_FAILED"}'))


def queued(client: Client) -> int:
    """Only the client knows that a thread has joined its queue."""
    return sum(len(queue.waiters) for queue in client._core()._lock_queues._queues.values())


def test_tasks_get_the_lock_in_order_with_one_claim_each(empty: Cluster) -> None:
    async def take(db: AsyncClient) -> int:
        async with db.lock("lock", HOUR) as lock:
            return lock.token

    async def main() -> list[int]:
        async with AsyncClient(empty.endpoints, timeout=TIMEOUT) as db:
            return await asyncio.gather(*(take(db) for _ in range(200)))

    before = refused_claims(empty)
    tokens = asyncio.run(main())
    assert tokens == sorted(tokens)
    # Only the first one that finds a holder claims before and after it starts the watch.
    assert refused_claims(empty) - before <= 3


def test_threads_get_the_lock_in_order_with_one_claim_each(empty: Cluster) -> None:
    def take() -> int:
        with db.lock("lock", HOUR) as lock:
            return lock.token

    before, calls = refused_claims(empty), []
    with Proxy(empty.endpoints) as proxy, ThreadPoolExecutor(50) as threads, Client(proxy.endpoint) as db:
        with db.lock("lock", HOUR):
            for _ in range(50):
                calls.append(threads.submit(take))
                until(lambda: queued(db) == len(calls))
        tokens = [call.result(TIMEOUT) for call in calls]
        # The last waiter ends the watch, and the queue.
        until(lambda: not proxy.streams)
        assert not db._core()._lock_queues._queues
    assert tokens == sorted(tokens)
    assert refused_claims(empty) - before <= 2


def test_canceled_waiters_hold_up_nobody(empty: Cluster) -> None:
    is_claiming = threading.Event()

    def lose(send: Send) -> bytes:
        is_claiming.set()
        raise Lost

    async def main(proxy: Proxy) -> None:
        async with AsyncClient(proxy.endpoint, timeout=TIMEOUT) as db:
            held, before = await db.lock("lock", HOUR), refused_claims(empty)
            first, second, third, last = (asyncio.create_task(db.lock("lock", HOUR)) for _ in range(4))
            await asyncio.to_thread(until, lambda: refused_claims(empty) - before == 2)
            third.cancel()
            with pytest.raises(NotExecuted, match="lock"):
                await db.lock("lock", HOUR, timeout=0.1)
            await (await db.lock("lock2", HOUR)).unlock()
            await held.unlock()
            held = await first
            # The second waiter is canceled after it has seen the release, and before its claim has arrived.
            proxy.writes.extend([lose] * 10_000)
            await held.unlock()
            await asyncio.to_thread(is_claiming.wait, TIMEOUT)
            second.cancel()
            proxy.writes.clear()
            assert (await asyncio.wait_for(last, TIMEOUT)).is_alive

    with Proxy(empty.endpoints) as proxy:
        asyncio.run(main(proxy))


def test_the_next_waiter_notices_that_the_key_of_its_own_client_was_deleted(db: Client, empty: Cluster) -> None:
    def take(_: int) -> None:
        db.lock("lock", HOUR)
        db.delete("lock")

    db.lock("lock", HOUR)
    before = refused_claims(empty)
    with ThreadPoolExecutor() as threads:
        taken = threads.map(take, range(3), timeout=TIMEOUT)
        until(lambda: refused_claims(empty) - before >= 2)
        db.delete("lock")
        assert len(list(taken)) == 3


def test_waiters_fail_together_when_the_cluster_is_gone(connect: Connect, new_cluster: NewCluster) -> None:
    cluster = new_cluster(1).start()
    with ThreadPoolExecutor(201) as threads, connect(cluster.endpoints, timeout=1) as db:
        db.lock("lock", HOUR, timeout=TIMEOUT)
        patient = threads.submit(db.lock, "lock", HOUR, timeout=HOUR)
        until(lambda: refused_claims(cluster) >= 2)
        others = [threads.submit(db.lock, "lock", HOUR) for _ in range(200)]
        cluster.kill()
        assert all("no primary" in str(other.exception(TIMEOUT)) for other in others)
        assert not patient.done()


INTERRUPTED = """
import signal
from mainstay_client import Client

db = Client(timeout=120)
held = db.lock("lock", 3600)

def handler(*_):
    held.unlock()
    with db.lock("lock", 3600):
        print("handler")

signal.signal(signal.SIGUSR1, handler)
with db.lock("lock", 3600):
    print("waiter")
"""


def test_a_signal_handler_overtakes_the_waiter_that_it_has_interrupted(empty: Cluster) -> None:
    before = refused_claims(empty)
    with Programs(empty) as programs:
        program = programs.start("-c", INTERRUPTED)
        until(lambda: refused_claims(empty) - before == 2)
        program.send_signal(signal.SIGUSR1)
        assert program.finish() == "handler\nwaiter\n"
