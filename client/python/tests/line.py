"""A TCP relay in front of a real node that acts as a slow or distant line."""

import contextlib
import queue
import socket
import threading
import time


class Line:
    def __init__(self, endpoint: str, bytes_per_second: float, delay: float = 0) -> None:
        """`delay` is the time for one direction, in seconds."""
        host, _, port = endpoint.rpartition(":")
        self._node = host, int(port)
        self._rate, self._delay = bytes_per_second, delay
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.bytes_read = 0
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

    def drop_connections(self) -> None:
        """Lets the open connections lose everything without an error, as a firewall can. New ones work."""
        self._dropped = set(self._sockets)

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                ends = self._listener.accept()[0], socket.create_connection(self._node)
                self._sockets += ends
                for source, target in (ends, ends[::-1]):
                    source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    on_the_way: queue.Queue[tuple[float, bytes]] = queue.Queue()
                    threading.Thread(target=self._read, args=(source, on_the_way), daemon=True).start()
                    threading.Thread(target=self._write, args=(target, on_the_way), daemon=True).start()

    def _read(self, source: socket.socket, on_the_way: "queue.Queue[tuple[float, bytes]]") -> None:
        free_at = 0.0
        with contextlib.suppress(OSError):
            while data := source.recv(int(min(self._rate / 20, 1 << 20))):
                self.bytes_read += len(data)
                free_at = max(free_at, time.monotonic()) + len(data) / self._rate
                on_the_way.put((free_at + self._delay, data))
        on_the_way.put((0, b""))

    def _write(self, target: socket.socket, on_the_way: "queue.Queue[tuple[float, bytes]]") -> None:
        with contextlib.suppress(OSError):
            while (sent := on_the_way.get())[1]:
                time.sleep(max(sent[0] - time.monotonic(), 0))
                if target not in self._dropped:
                    target.sendall(sent[1])
            if target not in self._dropped:
                target.shutdown(socket.SHUT_WR)
