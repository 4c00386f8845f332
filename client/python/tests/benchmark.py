"""Measures what gRPC's fixed window costs a scan over a long distance: `PYTHONPATH=. python tests/benchmark.py`."""

import os
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from line import Line
from nodes import Cluster

from mainstay_client import Client, _node

ROUNDS = 10


def seconds(call: Callable[[], object]) -> float:
    begun = time.perf_counter()
    call()
    return time.perf_counter() - begun


def distant(endpoint: str, window: str) -> None:
    with Line(endpoint, 125e6, 0.05) as line, Client(line.endpoint) as db:
        times = [seconds(lambda: list(db.scan("k/"))) for _ in range(ROUNDS)]
        print(f"scan of 50 MB with {window}: median {statistics.median(times):.2f} s, longest {max(times):.2f} s")


def main(directory: Path) -> None:
    cluster = Cluster(directory, 1).start()
    try:
        with Client(cluster.endpoints) as db:
            for number in range(500):
                db.put(f"k/{number}", os.urandom(100_000))
        distant(cluster.endpoints, "the fixed window")
        _node._OPTIONS[:] = [option for option in _node._OPTIONS if option not in _node.FIXED_WINDOW]
        distant(cluster.endpoints, "gRPC's growing window")
    finally:
        cluster.kill()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        main(Path(name))
