"""One turn of the benchmark `speed` through a Python client. Takes a `Load` in JSON, and prints its result in JSON."""

import asyncio
import json
import os
import random
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import redis
import redis.asyncio

import mainstay_client

# Enough requests for a client to settle on its connections.
WARM_UP_GETS = 50


@dataclass
class Load:
    is_redis: bool
    address: str
    operation: str
    callers: int
    is_async: bool
    value_bytes: int
    keys: int
    scan_keys: int
    seconds: float


load = Load(**json.loads(sys.argv[1]))
KEYS = [b"key-%012d" % number for number in range(load.keys)]
VALUE = os.urandom(load.value_bytes)


def any_number() -> int:
    """Returns the number of a key from which a whole scan fits."""
    return random.randrange(load.keys - load.scan_keys)


class Mainstay:
    def __init__(self) -> None:
        self.client = mainstay_client.Client(load.address)

    def put(self) -> None:
        self.client.put(random.choice(KEYS), VALUE)

    def get(self, key: bytes | None = None) -> None:
        assert self.client.get(key or random.choice(KEYS)) is not None

    def scan(self) -> None:
        first = any_number()
        entries = self.client.scan(start=KEYS[first], end=KEYS[first + load.scan_keys])
        assert len(list(entries)) == load.scan_keys


class Redis:
    def __init__(self) -> None:
        self.client = redis.Redis.from_url(f"redis://{load.address}")

    def put(self) -> None:
        commands = self.client.pipeline(transaction=False)
        commands.set(random.choice(KEYS), VALUE)
        commands.wait(1, 0)
        commands.execute()

    def get(self, key: bytes | None = None) -> None:
        assert self.client.get(key or random.choice(KEYS)) is not None

    def scan(self) -> None:
        first = any_number()
        assert all(self.client.mget(KEYS[first : first + load.scan_keys]))


class AsyncMainstay:
    def __init__(self) -> None:
        self.client = mainstay_client.AsyncClient(load.address)

    async def put(self) -> None:
        await self.client.put(random.choice(KEYS), VALUE)

    async def get(self, key: bytes | None = None) -> None:
        assert await self.client.get(key or random.choice(KEYS)) is not None


class AsyncRedis:
    def __init__(self) -> None:
        self.client = redis.asyncio.Redis.from_url(f"redis://{load.address}")

    async def put(self) -> None:
        commands = self.client.pipeline(transaction=False)
        commands.set(random.choice(KEYS), VALUE)
        commands.wait(1, 0)
        await commands.execute()

    async def get(self, key: bytes | None = None) -> None:
        assert await self.client.get(key or random.choice(KEYS)) is not None


class Turn:
    """Counts from its creation on."""

    def __init__(self) -> None:
        self.start = time.perf_counter()
        self.processor_before = time.process_time()
        self.latencies: list[float] = []

    def repeat(self, request: Callable[[], None]) -> None:
        while (began := time.perf_counter()) < self.start + load.seconds:
            request()
            self.latencies.append(time.perf_counter() - began)

    async def repeat_async(self, request: Callable[[], Awaitable[None]]) -> None:
        while (began := time.perf_counter()) < self.start + load.seconds:
            await request()
            self.latencies.append(time.perf_counter() - began)

    def report(self) -> None:
        result = {
            "operations": len(self.latencies),
            "seconds": time.perf_counter() - self.start,
            "processor_seconds": time.process_time() - self.processor_before,
            "p99_ms": 1000 * sorted(self.latencies)[len(self.latencies) * 99 // 100],
        }
        print(json.dumps(result))


def run_threads() -> None:
    store = Redis() if load.is_redis else Mainstay()
    with ThreadPoolExecutor(load.callers) as threads:
        list(threads.map(store.get, [b"ready"] * WARM_UP_GETS * load.callers))
        turn = Turn()
        list(threads.map(turn.repeat, [getattr(store, load.operation)] * load.callers))
        turn.report()


async def run_tasks() -> None:
    store = AsyncRedis() if load.is_redis else AsyncMainstay()
    for _ in range(WARM_UP_GETS):
        await asyncio.gather(*(store.get(b"ready") for _ in range(load.callers)))
    turn = Turn()
    await asyncio.gather(*(turn.repeat_async(getattr(store, load.operation)) for _ in range(load.callers)))
    turn.report()


if load.is_async:
    asyncio.run(run_tasks())
else:
    run_threads()
