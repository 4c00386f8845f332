"""Decides when gets and writes go as frames, which take far less processor time than the calls of gRPC.

No call waits for a connection with frames. It goes over gRPC if none is ready, and a task opens one for later calls.
"""

import contextlib
import functools
import math
import time
from typing import Any

import grpc

from ._errors import NeverRetry
from ._node import PIPELINE
from ._route import CLUSTER_HEADER, Primary, Route
from ._shell import Canceled, Method, NotSent, Pending, Request, Shell
from ._wire import OPEN_TIMEOUT, TEND_INTERVAL, open_wire
from .generated.mainstay.v1 import kv_pb2 as kv

# Number of calls after which another connection is worth its cost.
_CALLS_MIN = 32
_OFFER_HEADER = "mainstay-frames"


class Frames:
    """The connections to one `Primary`, with one set of certificates. When it is closed, it stays closed."""

    def __init__(self, shell: Shell, route: Route, primary: Primary) -> None:
        self._shell, self._route, self._primary = shell, route, primary
        self._credentials = primary.node.credentials()
        self._pool = shell.pool()
        self._offer = ""
        self._has_opened = False
        # Number of calls that have found no connection.
        self._misses = 0

    def serves(self, primary: Primary) -> bool:
        return primary is self._primary and primary.node.credentials() is self._credentials and not self._pool.is_closed

    def close(self) -> None:
        """Lets the calls in progress finish."""
        self._pool.is_closed = True
        self._pool.tend()

    def call(self, method: Method[Request, Any], request: Request) -> Pending[kv.Reply] | None:
        """Prepares a call, unless it must go over gRPC."""
        if call := self._pool.call(method, request):
            return call
        self._misses += 1
        # A relay forwards no streams.
        is_wanted = self._misses >= _CALLS_MIN and not self._primary.is_relay
        if is_wanted and time.monotonic() >= self._primary.node.frames_paused_until and self._pool.has_room():
            work = self._open if self._has_opened else self._run
            with contextlib.suppress(NeverRetry):
                self._shell.spawn("frames", work, work)
        return None

    async def _run(self) -> None:
        """Opens the first connection, and tends all of them. Ends with the last one."""
        try:
            self._offer = await self._ask_for_offer()
            await self._open()
            while self._pool.tend() and not self._route.is_closed:
                await self._route.until_closed(TEND_INTERVAL)
        finally:
            self.close()

    async def _open(self) -> None:
        node, headers = self._primary.node, dict(self._primary.metadata)
        hello = headers.get("authorization", ""), headers.get(CLUSTER_HEADER, "")
        connect = functools.partial(open_wire, node.address, node.tls, self._offer, *hello)
        if self._offer and (wire := await self._shell.run_blocking(connect)):
            self._pool.add(wire)
            self._has_opened = True
            self._pool.tend()
        else:
            node.pause_frames()

    async def _ask_for_offer(self) -> str:
        node = self._primary.node
        connection = node.connection()
        if self._route.is_closed:
            await node.close()
            return ""
        # A pipeline with one request has one response, like a unary call. A stream would not be safe in a fork.
        requests = kv.Requests(requests=[kv.Request(get=kv.GetRequest())])
        call = connection.call(PIPELINE, requests, OPEN_TIMEOUT, self._primary.metadata)
        try:
            await call.receive(math.inf)
        except (grpc.RpcError, Canceled, NotSent):
            return ""
        return next((str(value) for name, value in await call.headers() if name == _OFFER_HEADER), "")
