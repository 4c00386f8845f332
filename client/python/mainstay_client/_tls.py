"""The certificates of a client, which may be renewed while it runs."""

import contextlib
import os
import ssl
import time
from pathlib import Path

import grpc

NODE_NAME = "node.mainstay.internal"
"""The name in the certificate of every node. Clients verify it instead of the node's address, which can change."""

_INTERVAL = 1.0
_FILE_BYTES_MAX = 1 << 20
# All that counts in PEM is ASCII. Without the other bytes, a byte order mark does no harm, and the CA's file can be in
# UTF-16. The client's certificate and key cannot, because `ssl` reads their files to check them.
_NOT_ASCII = bytes([0, *range(0x80, 0x100)])

File = str | os.PathLike[str]


class Tls:
    """Settings for connections over TLS. The files are in PEM format.

    `Tls("ca.crt")` is for a client with a token. `Tls(cert="certs/app.crt")` identifies the client by a certificate,
    and by default takes `app.key` and `ca.crt` from the same directory. When the files are renewed, the client
    connects again with the new ones.
    """

    def __init__(self, ca: File | None = None, cert: File | None = None, key: File | None = None) -> None:
        if cert is not None:
            own = _path(cert)
            self._paths = [_path(ca or own.with_name("ca.crt")), own, _path(key or own.with_suffix(".key"))]
        elif ca is not None and key is None:
            self._paths = [_path(ca)]
        else:
            raise ValueError("TLS needs `ca` alone, or `cert`")
        self._contents: list[bytes] = []
        self._load()

    def _load(self) -> None:
        self._read_at = time.monotonic()
        contents = [_read(path) for path in self._paths]
        if contents == self._contents:
            return
        # gRPC would only log what is wrong with the files, and then fail to connect.
        try:
            self._context(contents[0])
        except ssl.SSLError as error:
            raise ValueError(f"cannot use {', '.join(map(str, self._paths))} for TLS: {error}") from None
        ca, cert, key = contents if len(contents) > 1 else (contents[0], None, None)
        self._credentials = grpc.ssl_channel_credentials(ca, key, cert)
        self._contents = contents

    def _context(self, ca: bytes | None = None) -> ssl.SSLContext:
        """Returns a new context each time, because gevent may have patched `ssl` since the last one."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=(ca or self._contents[0]).decode())
        if len(self._paths) > 1:
            context.load_cert_chain(self._paths[1], self._paths[2], password="")
        return context

    def _current(self) -> grpc.ChannelCredentials:
        """Returns the same object until the files change."""
        if time.monotonic() - self._read_at >= _INTERVAL:
            # The files are replaced one by one, so they may not fit together for a moment.
            with contextlib.suppress(OSError, ValueError):
                self._load()
        return self._credentials


def from_environment() -> Tls | None:
    """Reads the same variables as the command line."""
    ca, cert, key = (os.environ.get(f"MAINSTAY_TLS_{name}") or None for name in ("CA", "CERT", "KEY"))
    return Tls(ca, cert, key if cert else None) if ca or cert else None


def _path(file: File) -> Path:
    # The program may change its directory later.
    return Path(file).expanduser().absolute()


def _read(path: Path) -> bytes:
    with path.open("rb") as file:
        content = file.read(_FILE_BYTES_MAX + 1)
    pem = content.translate(None, _NOT_ASCII)
    if len(content) > _FILE_BYTES_MAX or b"-----END " not in pem:
        raise ValueError(f"{path} is not a certificate or key in PEM format")
    return pem
