"""Frames for the async client. All calls share one connection, which the event loop serves."""

import asyncio
from asyncio.proactor_events import BaseProactorEventLoop
from typing import Any

from ._shared_wire import SharedCall, SharedWire
from ._shell import Method, Request, Shell
from ._wire import Wire


class AsyncPool:
    def __init__(self, shell: Shell, loop: asyncio.AbstractEventLoop) -> None:
        self.is_closed = False
        self._shell, self._loop = shell, loop
        self._shared: SharedWire | None = None
        self._is_writing = False

    def has_room(self) -> bool:
        # The default loop of Windows cannot watch a socket.
        return self._shared is None and not isinstance(self._loop, BaseProactorEventLoop)

    def add(self, wire: Wire) -> None:
        self._shared = SharedWire(wire, lambda: self._loop.call_soon(self._progress))
        self._loop.add_reader(wire.socket.fileno(), self._progress)

    def call(self, method: Method[Request, Any], request: Request) -> SharedCall | None:
        if self._shared and self._shared.is_usable:
            return SharedCall(self._shared, self._shell.waiter(), method.field, method.parts(request))
        return None

    def tend(self) -> bool:
        if self._shared:
            self._shared.is_closing = self.is_closed
        self._progress()
        return self._shared is not None

    def _progress(self) -> None:
        if not (shared := self._shared):
            return
        shared.progress()
        descriptor, must_write = shared.wire.socket.fileno(), bool(shared.wire.unsent) and shared.failure is None
        if must_write and not self._is_writing:
            self._loop.add_writer(descriptor, self._progress)
        elif self._is_writing and not must_write:
            self._loop.remove_writer(descriptor)
        self._is_writing = must_write
        if shared.failure is not None:
            self._shared = None
            self._loop.remove_reader(descriptor)
            shared.wire.socket.close()
