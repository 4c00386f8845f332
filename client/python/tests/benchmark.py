"""Measures the clients on one node: `PYTHONPATH=. python tests/benchmark.py`."""

import asyncio
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import grpc
from line import Line
from nodes import Cluster

from mainstay_client import AsyncClient, Client, _node
from mainstay_client.generated.mainstay.v1 import kv_pb2 as kv

ROUNDS, GETS = 10, 1000


def seconds(call: Callable[[], object]) -> float:
    begun = time.perf_counter()
    call()
    return time.perf_counter() - begun


def gets(endpoint: str) -> None:
    async def with_asyncio() -> list[float]:
        times = []
        async with AsyncClient(endpoint) as db:
            for _ in range(GETS):
                begun = time.perf_counter()
                await db.get("small")
                times.append(time.perf_counter() - begun)
        return times

    times: dict[str, list[float]] = {"grpcio alone": [], "Client": [], "AsyncClient": []}
    with Client(endpoint) as db, grpc.insecure_channel(endpoint, [("grpc.enable_http_proxy", 0)]) as channel:
        get = channel.unary_unary(_node.GET.path, _node.GET.encode, _node.GET.decode)
        for _ in range(ROUNDS):
            times["grpcio alone"] += [seconds(lambda: get(kv.GetRequest(keys=[b"small"]), 30)) for _ in range(GETS)]
            times["Client"] += [seconds(lambda: db.get("small")) for _ in range(GETS)]
            times["AsyncClient"] += asyncio.run(with_asyncio())
    for name, each in times.items():
        percentiles = statistics.quantiles(each, n=100)
        print(f"get with {name}: median {percentiles[49] * 1e3:.2f} ms, p99 {percentiles[98] * 1e3:.2f} ms")


def distant(endpoint: str, window: str) -> None:
    with Line(endpoint, 125e6, 0.05) as line, Client(line.endpoint) as db:
        calls = {"get of 4 MiB": lambda: db.get("large"), "scan of 50 MB": lambda: list(db.scan("k/"))}
        for name, call in calls.items():
            times = [seconds(call) for _ in range(ROUNDS)]
            print(f"{name} with {window}: median {statistics.median(times):.2f} s, longest {max(times):.2f} s")


def main(directory: Path) -> None:
    cluster = Cluster(directory, 1).start()
    try:
        with Client(cluster.endpoints) as db:
            db.put("small", bytes(100))
            gets(cluster.endpoints)
            db.put("large", os.urandom(4 << 20))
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
