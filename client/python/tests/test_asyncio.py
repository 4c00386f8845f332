"""What only `AsyncClient` has: cancellation, and event loops."""

import asyncio
import contextlib
import threading
from importlib.metadata import version

import pytest
from nodes import TIMEOUT, Cluster, until
from programs import Programs, run
from proxy import Proxy, Send

from mainstay_client import AsyncClient, Client, Delete

WATCHES = """
import asyncio, gc, os, sys, threading
from mainstay_client import AsyncClient

async def iterate(db, started):
    started.release()
    async for change in db.watch("quiet"):
        pass

async def wait(db, started):
    changes = await db.watch("quiet")
    kept.append(changes)
    started.release()
    await anext(changes)

async def poll(db, started):
    changes = await db.watch("quiet")
    kept.append(changes)
    started.release()
    await changes.poll(3600)

async def handle(db, started):
    async for change in db.watch(after=first.lsn - 1):
        started.release()
        await asyncio.Event().wait()

async def main():
    global first
    asyncio.get_running_loop().set_exception_handler(lambda _, context: os._exit(print(context) or 1))
    async with AsyncClient(timeout=120) as db:
        first = await db.put("a", "1")
        threads = threading.active_count()
        for batch in range(20):
            started = asyncio.Semaphore(0)
            tasks = [asyncio.create_task([iterate, wait, poll, handle][batch % 4](db, started)) for _ in range(50)]
            for _ in tasks:
                await started.acquire()
            for task in tasks:
                task.cancel()
                # Each task gets a little further.
                await asyncio.sleep(0)
            await asyncio.wait(tasks)
            assert all(task.cancelled() for task in tasks)
        while len(asyncio.all_tasks()) > 1:
            await asyncio.sleep(0.02)
        print(threading.active_count() - threads, "more threads")
        # The client is still open while the test looks at the streams.
        sys.stdin.read()
        print(await db.increment("a"))

# Nothing may depend on the garbage collector, or on a program that drops its watches.
gc.disable()
kept = []
asyncio.run(main())
"""


def test_1000_canceled_watches_leave_no_task_thread_or_stream(empty: Cluster) -> None:
    with Proxy(empty.endpoints) as proxy, Programs(empty) as programs:
        program = programs.start("-c", WATCHES.replace("AsyncClient(", f"AsyncClient({proxy.endpoint!r}, "))
        assert program.line() == "0 more threads"
        until(lambda: not proxy.streams)
        assert program.finish() == "2\n"


def test_a_watch_and_a_scan_continue_after_a_cancellation(empty: Cluster) -> None:
    async def collect(results: object, count: int) -> list[object]:
        found: list[object] = []
        while len(found) < count:
            task = asyncio.ensure_future(anext(results))  # type: ignore[call-overload]
            for _ in range(len(found) % 7):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            found.append(await anext(results) if task.cancelled() else task.result())  # type: ignore[call-overload]
        return found

    async def main() -> None:
        async with AsyncClient(empty.endpoints, timeout=TIMEOUT) as db, db.watch() as changes:
            last = [await db.put(f"k/{number:02}", bytes(70_000)) for number in range(30)][-1]
            expected = [change async for change in db.watch(after=changes.lsn, until=last.lsn)]
            assert await collect(changes, 30) == expected
            assert await collect(db.scan(), 30) == [entry async for entry in db.scan()]

    asyncio.run(main())


def test_a_canceled_write_is_unknown_and_its_session_stays_usable(empty: Cluster) -> None:
    arrived, canceled, executed = threading.Event(), threading.Event(), threading.Event()

    def hold(send: Send) -> bytes:
        arrived.set()
        canceled.wait(TIMEOUT)
        try:
            return send()
        finally:
            executed.set()

    async def cancel() -> None:
        writing = asyncio.create_task(db.increment("n"))
        await asyncio.to_thread(arrived.wait, TIMEOUT)
        writing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await writing
        canceled.set()
        await asyncio.to_thread(executed.wait, TIMEOUT)

    async def go_on() -> None:
        async with db:
            assert [entry.value for entry in await db.get_many(["n"])] == [b"1"]
            assert await db.increment("n") == 2
            await db.get("n")

    with Proxy(empty.endpoints) as proxy:
        db = AsyncClient(proxy.endpoint, timeout=TIMEOUT)
        proxy.writes.append(hold)
        asyncio.run(cancel())
        # The client remembers the write in another event loop, too.
        asyncio.run(go_on())
        assert [request.settled for request in proxy.gets] == [True, False]


def test_a_task_that_is_canceled_at_any_moment_does_not_keep_the_lock(empty: Cluster) -> None:
    async def hold(db: AsyncClient) -> None:
        async with db.lock("lock", 3600):
            pass

    async def main() -> None:
        async with AsyncClient(empty.endpoints, timeout=TIMEOUT) as db:
            delay, completed = 0.0, 0
            while completed < 5:
                with contextlib.suppress(asyncio.TimeoutError):
                    await asyncio.wait_for(hold(db), delay)
                    completed += 1
                delay += 0.0001 + delay / 20
                await (await db.lock("lock", 3600, timeout=TIMEOUT)).unlock()
            async with db.lock("lock", 3600):
                waiting = asyncio.create_task(db.lock("lock", 3600))
                assert not (await asyncio.wait([waiting], timeout=0.2))[0]
                waiting.cancel()
            while len(asyncio.all_tasks()) > 1:
                await asyncio.sleep(0.02)
            assert await db.get("lock") is None

    asyncio.run(main())


def test_a_result_that_has_not_started_has_no_position(empty: Cluster) -> None:
    async def main() -> None:
        async with AsyncClient(empty.endpoints, timeout=TIMEOUT) as db:
            for lazy in (db.scan(), db.watch()):
                with pytest.raises(RuntimeError, match="await db"):
                    lazy.lsn  # noqa: B018
                await lazy
                assert lazy.lsn > 0

    asyncio.run(main())


SHUTDOWN = """
import asyncio
from mainstay_client import AsyncClient

async def main():
    async with AsyncClient() as db:
        lock = await db.lock("lock", 3600)
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.wait(others)
        assert await lock.lost()

asyncio.run(main())
"""


def test_a_program_that_cancels_all_tasks_still_releases_its_lock(empty: Cluster) -> None:
    with Client(empty.endpoints, timeout=TIMEOUT) as db, db.watch() as changes:
        run(empty, "-c", SHUTDOWN)
        assert [next(changes).operations for _ in range(2)][1] == (Delete(b"lock"),)


LOOPS = """
import asyncio, multiprocessing
from mainstay_client import AsyncClient

db = AsyncClient()

async def count():
    return await asyncio.gather(*(db.increment("n") for _ in range(10)))

def work(_):
    return [n for _ in range(3) for n in asyncio.run(count())]

before = work(0)
with multiprocessing.get_context("fork").Pool(2) as pool:
    sums = before + [n for sums in pool.map(work, range(2)) for n in sums] + work(0)
assert sorted(sums) == list(range(1, 121)), sums

lock = asyncio.run(db.lock("lock", 3600))
assert not lock.is_alive and asyncio.run(db.get("lock")) is None
"""


def test_one_client_serves_several_loops_and_workers(empty: Cluster) -> None:
    run(empty, "-c", LOOPS)


THREADS = """
import asyncio
from concurrent.futures import ThreadPoolExecutor
from mainstay_client import AsyncClient

db = AsyncClient(timeout=120)

async def count():
    return [await db.increment("n") for _ in range(100)]

with ThreadPoolExecutor(4) as threads:
    sums = [n for sums in threads.map(lambda _: asyncio.run(count()), range(8)) for n in sums]
assert sorted(sums) == list(range(1, 801)), sums
"""


@pytest.mark.skipif([*map(int, version("grpcio").split(".")[:2])] < [1, 80], reason="the guide requires grpcio 1.80")
def test_loops_in_several_threads_log_no_tracebacks(empty: Cluster) -> None:
    run(empty, "-c", THREADS)


FORKED = """
import asyncio, os
# The handlers of gRPC itself may crash in this child.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
from mainstay_client import AsyncClient

async def main():
    await db.get("a")
    if os.fork() == 0:
        try:
            asyncio.run(db.get("a"))
        except RuntimeError as error:
            print(error, flush=True)
        os._exit(0)
    os.wait()

db = AsyncClient()
asyncio.run(main())
"""


def test_a_child_that_was_forked_in_a_running_loop_gets_a_clear_error(empty: Cluster) -> None:
    assert 'start the process with "spawn"' in run(empty, "-c", FORKED)
