"""A TCP relay in front of a real node that acts as a slow or distant line."""

import contextlib
import queue
import re
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from nodes import until

from mainstay_client import AsyncClient, Client


@dataclass
class Link:
    """One connection of a client."""

    ends: tuple[socket.socket, socket.socket]
    start: bytes = b""
    """The first bytes from the client."""
    bytes_sent: int = 0
    is_closed: bool = False
    """Whether the client has closed it."""

    @property
    def has_frames(self) -> bool:
        """With TLS, only gRPC asks for HTTP/2 in its handshake."""
        is_tls = self.start.startswith(b"\x16")
        return not re.search(b"(\0\3|grpc-exp)\2h2", self.start) if is_tls else self.start.startswith(b"MAINSTAY")


class Line:
    def __init__(self, endpoint: str, bytes_per_second: float, delay: float = 0) -> None:
        """`delay` is the time for one direction, in seconds."""
        self.divert(endpoint)
        self.rate, self._delay = bytes_per_second, delay
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.bytes_read = 0
        self.links: list[Link] = []
        self.loses_framed_replies = False
        self._dropped: set[socket.socket] = set()
        self._sockets = [self._listener]
        threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self) -> "Line":
        return self

    def __exit__(self, *exception: object) -> None:
        for each in self._sockets:
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def divert(self, endpoint: str) -> None:
        """Lets new connections lead to this address, as a load balancer can."""
        host, _, port = endpoint.rpartition(":")
        self._node = host, int(port)

    def framed(self) -> list[Link]:
        return [link for link in self.links if link.has_frames]

    def cut_frames(self) -> None:
        for end in [end for link in self.framed() for end in link.ends]:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def drop_connections(self) -> None:
        """Lets the open connections lose everything without an error, as a firewall can. New ones work."""
        self._dropped = set(self._sockets)

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                ends = self._listener.accept()[0], socket.create_connection(self._node)
                self._sockets += ends
                self.links.append(link := Link(ends))
                for source, target in (ends, ends[::-1]):
                    source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    on_the_way: queue.Queue[tuple[float, bytes]] = queue.Queue()
                    threading.Thread(target=self._read, args=(link, source, on_the_way), daemon=True).start()
                    threading.Thread(target=self._write, args=(target, on_the_way), daemon=True).start()

    def _read(self, link: Link, source: socket.socket, on_the_way: "queue.Queue[tuple[float, bytes]]") -> None:
        free_at = 0.0
        with contextlib.suppress(OSError):
            while data := source.recv(int(min(self.rate / 20, 1 << 20))):
                self.bytes_read += len(data)
                if source is link.ends[0]:
                    link.start = link.start or data
                    link.bytes_sent += len(data)
                elif self.loses_framed_replies and link.has_frames:
                    continue
                free_at = max(free_at, time.monotonic()) + len(data) / self.rate
                on_the_way.put((free_at + self._delay, data))
        link.is_closed |= source is link.ends[0]
        on_the_way.put((0, b""))

    def _write(self, target: socket.socket, on_the_way: "queue.Queue[tuple[float, bytes]]") -> None:
        with contextlib.suppress(OSError):
            while (sent := on_the_way.get())[1]:
                time.sleep(max(sent[0] - time.monotonic(), 0))
                if target not in self._dropped:
                    target.sendall(sent[1])
            if target not in self._dropped:
                target.shutdown(socket.SHUT_WR)


def uses_frames(db: Client, line: Line) -> bool:
    """Makes one read, and returns whether it went as a frame. Its key is longer than any handshake."""
    before = sum(link.bytes_sent for link in line.framed())
    db.get(b"app/".ljust(20_000))
    return sum(link.bytes_sent for link in line.framed()) - before > 20_000


def until_frames(db: Client, line: Line) -> None:
    until(lambda: any(uses_frames(db, line) for _ in range(40)))


def until_shared(db: Client, line: Line) -> None:
    """Waits until concurrent calls use frames, too. `Client` has a second connection for them."""

    def are_shared() -> bool:
        list(threads.map(lambda _: uses_frames(db, line), range(40)))
        used = [link for link in line.framed() if link.bytes_sent > 20_000 and not link.is_closed]
        return len(used) >= (1 if isinstance(db, AsyncClient) else 2)

    with ThreadPoolExecutor(8) as threads:
        until(are_shared)
