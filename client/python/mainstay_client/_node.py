"""One node: its address, its connection, and the calls that it serves."""

import math
import re
import time
from typing import Any

import grpc

from ._shell import Connection, Method, Options, Shell
from ._tls import NODE_NAME, Tls
from ._wire import MESSAGE_BYTES_MAX
from .generated.mainstay.v1 import kv_pb2 as kv

# Seconds without new connections with frames after one has failed. The next one might fail in the same way.
_FRAMES_PAUSE = 30.0

_OPTIONS: Options = [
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

# By default, gRPC sizes its window with pings. On a slow line, they wait behind a large value until they time out.
# Older versions ignore a fixed window, and would allow only 64 KiB for each round trip.
FIXED_WINDOW: Options = []
if tuple(map(int, grpc.__version__.split(".")[:2])) >= (1, 74):
    FIXED_WINDOW = [("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 4 << 20)]
_OPTIONS += FIXED_WINDOW


def _method(name: str, request: Any, response: Any, *, is_stream: bool = False, field: int = 0) -> Method[Any, Any]:
    return Method(f"/mainstay.v1.Kv/{name}", request.SerializeToString, response.FromString, is_stream, field)


FIND_PRIMARY: Method[kv.FindPrimaryRequest, kv.FindPrimaryResponse]
FIND_PRIMARY = _method("FindPrimary", kv.FindPrimaryRequest, kv.FindPrimaryResponse)
WRITE: Method[list[bytes], kv.WriteResponse]
WRITE = Method("/mainstay.v1.Kv/Write", b"".join, kv.WriteResponse.FromString, field=kv.Request.WRITE_FIELD_NUMBER)
GET: Method[kv.GetRequest, kv.GetResponse]
GET = _method("Get", kv.GetRequest, kv.GetResponse, field=kv.Request.GET_FIELD_NUMBER)
PIPELINE: Method[kv.Requests, kv.Replies] = _method("Pipeline", kv.Requests, kv.Replies)
SCAN: Method[kv.ScanRequest, kv.ScanPage] = _method("Scan", kv.ScanRequest, kv.ScanPage, is_stream=True)
WATCH: Method[kv.WatchRequest, kv.WatchEvent] = _method("Watch", kv.WatchRequest, kv.WatchEvent, is_stream=True)
GRANT: Method[kv.GrantLeaseRequest, kv.Lease] = _method("GrantLease", kv.GrantLeaseRequest, kv.Lease)
RENEW: Method[kv.KeepLeaseAliveRequest, kv.Lease] = _method("KeepLeaseAlive", kv.KeepLeaseAliveRequest, kv.Lease)
REVOKE: Method[kv.RevokeLeaseRequest, kv.RevokeLeaseResponse]
REVOKE = _method("RevokeLease", kv.RevokeLeaseRequest, kv.RevokeLeaseResponse)

_ENDPOINT = re.compile(r"(?:https?://)?((?:[\w.-]+|\[[0-9A-Fa-f:.]+\]):(\d{1,5}))/?", re.ASCII)


def parse_endpoint(text: str) -> str | None:
    """Returns `HOST:PORT`, or `None` if the text is something else."""
    found = _ENDPOINT.fullmatch(text.strip())
    return found[1] if found and 0 < int(found[2]) < 1 << 16 else None


class Node:
    """A node that the client knows."""

    def __init__(self, shell: Shell, endpoint: str, tls: Tls | None) -> None:
        self.endpoint = endpoint
        host, _, port = endpoint.rpartition(":")
        self.address = host.strip("[]"), int(port)
        self.tls = tls
        self.frames_paused_until = -math.inf
        self._shell = shell
        # The connection of each lane, and the certificates that it has.
        self._lanes: dict[int, tuple[Connection, grpc.ChannelCredentials | None]] = {}

    def credentials(self) -> grpc.ChannelCredentials | None:
        return self.tls._current() if self.tls else None

    def pause_frames(self) -> None:
        self.frames_paused_until = time.monotonic() + _FRAMES_PAUSE

    def connection(self) -> Connection:
        lane, credentials = self._shell.lane(), self.credentials()
        connection, used = self._lanes.get(lane, (None, None))
        if connection is None or connection.is_closed or used is not credentials:
            name: Options = [("grpc.ssl_target_name_override", NODE_NAME)] if credentials else []
            connection = self._shell.connect(f"dns:///{self.endpoint}", credentials, _OPTIONS + name)
            self._lanes[lane] = connection, credentials
        return connection

    def disconnect(self) -> None:
        """Lets the next call resolve the name and connect at once. Calls in progress keep the old connection."""
        self._lanes = {}

    async def close(self) -> None:
        lanes, self._lanes = self._lanes, {}
        for connection, _ in lanes.copy().values():
            await connection.close()

    async def requires_tls(self) -> bool:
        """Whether the node refuses this client because it has no TLS. gRPC hides the reason."""
        if self.tls:
            return False
        preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        return b"requires TLS" in await self._shell.exchange(*self.address, preface, 0.5)
