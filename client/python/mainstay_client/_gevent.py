"""Lets gRPC work when gevent has turned threads into greenlets. Otherwise, each of its waits would block all of them.

gRPC's mode for gevent applies to the whole process, so it must not break the program's other channels. In that mode, a
thread waits for the callbacks of credentials. It does not start for channels that are already open, and while it runs,
a forked child hangs when it connects or exits. So this module passes those callbacks to gevent without that thread.
"""

import functools
import sys
from typing import Any

# Each channel with calls needs a thread of a pool that has 10 by default, and creates them on demand.
_THREADS = 256


def is_in_use() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def allows_frames() -> bool:
    """Whether a greenlet that starts now can wait for a socket without blocking others, and keeps running."""
    if not is_in_use():
        return True
    is_patched = all(map(sys.modules["gevent.monkey"].is_module_patched, ("socket", "ssl", "select")))
    return is_patched and bool(sys.modules["gevent"].get_hub().main_hub)


@functools.cache
def prepare() -> None:
    """Call this before opening a channel."""
    from grpc.experimental.gevent import init_gevent

    gevent = sys.modules["gevent"]
    core: Any = sys.modules["grpc._cython.cygrpc"]
    hub = gevent.get_hub()
    hub.threadpool.maxsize = max(hub.threadpool.maxsize, _THREADS)
    if type(hub.parent).__module__ == "gevent.threadpool":
        # The hub of a pool's thread stops between its jobs, so use gRPC's default for programs without gevent.
        core.set_async_callback_func(core._spawn_callback_in_thread)
    else:
        core.set_async_callback_func(lambda call, args: hub.loop.run_callback_threadsafe(gevent.spawn, call, *args))
    # Neither this `init_gevent` nor a later one of the program may bring back the waiting thread.
    core.set_async_callback_func = core.run_spawn_greenlets = lambda *_: None
    init_gevent()
