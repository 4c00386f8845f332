"""The connection to one node."""

import re
import socket

import grpc

from ._tls import NODE_NAME, Tls
from .generated.mainstay.v1 import kv_pb2 as kv

MESSAGE_BYTES_MAX = 24 << 20

_OPTIONS: list[tuple[str, int | str]] = [
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    # An error can contain a value and a key.
    ("grpc.max_metadata_size", 1 << 20),
    # The retries of gRPC would not count the unanswered attempts.
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    # Variables such as `https_proxy` are meant for the web, and the command line ignores them for nodes, too.
    ("grpc.enable_http_proxy", 0),
    # Otherwise, a new channel would inherit the backoff of the one that it replaces.
    ("grpc.use_local_subchannel_pool", 1),
    # Without pings, a watch would wait forever on a connection that a firewall has dropped.
    ("grpc.keepalive_time_ms", 5000),
    ("grpc.keepalive_timeout_ms", 5000),
    ("grpc.http2.ping_timeout_ms", 5000),
    ("grpc.http2.max_pings_without_data", 0),
]

_ENDPOINT = re.compile(r"(?:https?://)?((?:[\w.-]+|\[[0-9A-Fa-f:.]+\]):(\d{1,5}))/?", re.ASCII)


def parse_endpoint(text: str) -> str | None:
    """Returns `HOST:PORT`, or `None` if the text is something else."""
    found = _ENDPOINT.fullmatch(text.strip())
    return found[1] if found and 0 < int(found[2]) < 1 << 16 else None


class Connection:
    """A channel and its calls. It connects when it is first used, and closes when nothing refers to it any more."""

    def __init__(self, endpoint: str, credentials: grpc.ChannelCredentials | None) -> None:
        self.credentials = credentials
        self.is_closed = False
        target = f"dns:///{endpoint}"
        if credentials is None:
            self.channel = grpc.insecure_channel(target, _OPTIONS)
        else:
            options = [*_OPTIONS, ("grpc.ssl_target_name_override", NODE_NAME)]
            self.channel = grpc.secure_channel(target, credentials, options)
        unary, stream, path = self.channel.unary_unary, self.channel.unary_stream, "/mainstay.v1.Kv/"
        self.find_primary = unary(
            f"{path}FindPrimary", kv.FindPrimaryRequest.SerializeToString, kv.FindPrimaryResponse.FromString
        )
        self.write = unary(f"{path}Write", kv.WriteRequest.SerializeToString, kv.WriteResponse.FromString)
        self.get = unary(f"{path}Get", kv.GetRequest.SerializeToString, kv.GetResponse.FromString)
        self.scan = stream(f"{path}Scan", kv.ScanRequest.SerializeToString, kv.ScanPage.FromString)
        self.watch = stream(f"{path}Watch", kv.WatchRequest.SerializeToString, kv.WatchEvent.FromString)

    def close(self) -> None:
        """Cancels all calls."""
        self.is_closed = True
        self.channel.close()


class Node:
    """A node that the client knows."""

    def __init__(self, endpoint: str, tls: Tls | None) -> None:
        self.endpoint = endpoint
        self._tls = tls
        self._connection: Connection | None = None

    def connection(self) -> Connection:
        credentials = self._tls._current() if self._tls else None
        connection = self._connection
        if connection is None or connection.is_closed or connection.credentials is not credentials:
            connection = self._connection = Connection(self.endpoint, credentials)
        return connection

    def disconnect(self) -> None:
        """Lets the next call resolve the name and connect at once. Calls in progress keep the old connection."""
        self._connection = None

    def close(self) -> None:
        if connection := self._connection:
            connection.close()

    def requires_tls(self) -> bool:
        """Whether the node refuses this client because it has no TLS. gRPC hides the reason."""
        if self._tls:
            return False
        host, _, port = self.endpoint.rpartition(":")
        try:
            with socket.create_connection((host.strip("[]"), int(port)), timeout=0.5) as probe:
                probe.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
                return b"requires TLS" in probe.recv(256)
        except (OSError, UnicodeError):
            return False
