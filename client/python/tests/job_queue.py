"""Runs the job queue of the recipes while a worker and the primary are killed.

`PYTHONPATH=. python tests/job_queue.py` measures it with 10,000 jobs beside 200 MB of other keys.
"""

import collections
import itertools
import os
import statistics
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import recipes
from nodes import TIMEOUT, Cluster, until
from programs import Programs

from mainstay_client import Change, Client, Put, Write

WORKERS = 8

# The first worker that gets the job `hang` stops in the middle of it, so that it certainly dies with a claim.
WORKER = """
import os, sys
from mainstay_client import Client

def handle(id, payload):
    if payload == b"hang" and db.increment("hang") == 1:
        db.put("hanging", str(os.getpid()))
        input()
    return payload.upper()

db = Client(timeout=120)
db.get("connected")
print("ready")
input()
work(db, handle, float(sys.argv[1]))
"""


def scan_totals(cluster: Cluster) -> list[float]:
    """Returns the seconds and the number of all scans so far. Only they pass over the finished jobs."""
    names = (f'mainstay_request_duration_seconds_{total}{{operation="scan"}}' for total in ("sum", "count"))
    return [sum(node.metric(name) for node in cluster.nodes) for name in names]


def run(cluster: Cluster, jobs: int, ttl: float) -> tuple[list[Change], list[float]]:
    """Checks that each job gets exactly one result.

    Returns the commits of the results, and the mean seconds of a scan in the first and the last tenth of the jobs.
    """
    enqueue = recipes.load("jobs").enqueue
    payloads = [b"hang" if number == jobs // 8 else b"job %d" % number for number in range(jobs)]
    with Client(cluster.endpoints, timeout=TIMEOUT) as db, Programs(cluster) as programs:
        with ThreadPoolExecutor(8) as threads:
            ids = list(threads.map(lambda payload: enqueue(db, payload), payloads))
        start = db.put("start", "").lsn
        workers = [programs.start("-c", recipes.FILES["jobs.py"] + WORKER, str(ttl)) for _ in range(WORKERS)]
        assert [worker.line() for worker in workers] == ["ready"] * WORKERS
        primary = cluster.primary()
        totals = [scan_totals(cluster)]
        for worker in workers:
            print(file=worker.stdin, flush=True)
        until(lambda: db.get(f"result/{ids[jobs // 10]}"))
        totals.append(scan_totals(cluster))
        victim = int(until(lambda: db.get("hanging")).value)
        next(worker for worker in workers if worker.pid == victim).kill()
        until(lambda: db.get(f"result/{ids[jobs // 2]}"))
        primary.kill()
        until(lambda: db.get(f"result/{ids[jobs * 9 // 10]}"))
        totals.append(scan_totals(cluster))
        until(lambda: not list(db.scan("queue/job/", limit=1, reverse=True)))
        totals.append(scan_totals(cluster))
        assert [worker.poll() for worker in workers if worker.pid != victim] == [None] * (WORKERS - 1)
        commits = list(db.watch("result/", after=start, until=db.put("end", "").lsn))
        assert (db.increment("hang", 0), list(db.scan("queue/"))) == (2, [])
    results = collections.Counter(operation for commit in commits for operation in commit.operations)
    expected = (Put(f"result/{id}".encode(), payload.upper(), None) for id, payload in zip(ids, payloads, strict=True))
    assert results == collections.Counter(expected)
    return commits, [(end[0] - begin[0]) / max(end[1] - begin[1], 1) for begin, end in (totals[:2], totals[2:])]


def main(directory: Path) -> None:
    cluster = Cluster(directory, 3).start()
    try:
        with Client(cluster.endpoints, timeout=TIMEOUT) as db:
            for batch in range(200):
                write = Write()
                for number in range(1000):
                    # The queue lies between the other keys.
                    write.put(f"{'az'[number % 2]}/{number}/{batch}", os.urandom(1000))
                db.write(write)
        commits, scans = run(cluster, 10_000, 10)
    finally:
        cluster.kill()
    print(f"a scan takes {scans[0] * 1e3:.2f} ms at first, and {scans[1] * 1e3:.2f} ms in the end")
    times = [commit.commit_time.timestamp() for commit in commits]
    for first in range(0, len(times), 1000):
        part = times[first : first + 1000]
        gaps = [later - earlier for earlier, later in itertools.pairwise(part)]
        p99 = statistics.quantiles(gaps, n=100)[98]
        print(f"from job {first}: {sum(gaps):.2f} s; between results p99 {p99 * 1e3:.0f} ms, at most {max(gaps):.2f} s")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        main(Path(name))
