"""Lets gRPC work when gevent has turned threads into greenlets. Otherwise, each of its waits would block all of them.

While gRPC counts an open channel, it keeps a thread waiting for callbacks of credentials. A forked child then hangs
when it connects or exits. This client has no such callbacks, so it keeps its channels out of that count.
"""

import functools
import sys
from collections.abc import Callable
from typing import Any

import grpc

# Each channel with calls needs a thread of a pool that has 10 by default, and creates them on demand.
_THREADS = 256


def is_in_use() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def open_channel(create: Callable[[], grpc.Channel]) -> grpc.Channel:
    core = _prepared_core()
    try:
        # No other greenlet runs in between.
        core.g_gevent_activated = False
        return create()
    finally:
        core.g_gevent_activated = True


def close_channel(channel: grpc.Channel) -> None:
    channel.close()
    # That has lowered the count.
    _prepared_core().gevent_increment_channel_count()


@functools.cache
def _prepared_core() -> Any:
    from grpc.experimental.gevent import init_gevent

    init_gevent()
    pool = sys.modules["gevent"].get_hub().threadpool
    pool.maxsize = max(pool.maxsize, _THREADS)
    return sys.modules["grpc._cython.cygrpc"]
