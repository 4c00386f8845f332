"""A gRPC proxy in front of a real node. It loses, holds back and changes chosen messages."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc

from mainstay_client.generated.mainstay.v1 import kv_pb2 as kv

Send = Callable[[], bytes]
Rule = Callable[[Send], bytes]
"""Gets the function that sends a request to the node, and returns the response for the client."""


class Lost(Exception):
    """The client gets no response from the node."""


class Proxy(grpc.GenericRpcHandler):
    def __init__(self, endpoint: str) -> None:
        self.writes: list[Rule] = []
        """What happens to the next writes."""
        self.gets: list[kv.GetRequest] = []
        """The reads that have passed."""
        self.messages_per_stream: int | None = None
        self.streams: set[object] = set()
        """The streams that are open."""
        self._channel: Any = grpc.insecure_channel(endpoint, [("grpc.enable_http_proxy", 0)])
        self._server = grpc.server(ThreadPoolExecutor(128), [self], options=[("grpc.so_reuseport", 0)])
        self.endpoint = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def __enter__(self) -> "Proxy":
        return self

    def __exit__(self, *exception: object) -> None:
        self._server.stop(None).wait()
        self._channel.close()

    def service(self, details: Any) -> Any:
        path = details.method
        headers = [header for header in details.invocation_metadata if header[0].startswith("mainstay-")]
        if path.endswith(("/Scan", "/Watch")):
            return grpc.unary_stream_rpc_method_handler(lambda *call: self._stream(path, headers, *call))
        return grpc.unary_unary_rpc_method_handler(lambda *call: self._unary(path, headers, *call))

    def _unary(self, path: str, headers: Any, request: bytes, context: Any) -> bytes:
        def send() -> bytes:
            response: bytes
            response, call = self._channel.unary_unary(path).with_call(request, 60, headers)
            if path.endswith("/FindPrimary"):
                context.send_initial_metadata([h for h in call.initial_metadata() if h[0] == "mainstay-cluster"])
                # The client must not find a way around the proxy.
                answer = kv.FindPrimaryResponse.FromString(response)
                answer.ClearField("primary_addr")
                response = answer.SerializeToString()
            return response

        if path.endswith("/Get"):
            self.gets.append(kv.GetRequest.FromString(request))
        try:
            return self.writes.pop(0)(send) if path.endswith("/Write") and self.writes else send()
        except (Lost, grpc.RpcError) as error:
            return _fail(context, error)

    def _stream(self, path: str, headers: Any, request: bytes, context: Any) -> Iterator[bytes]:
        call = self._channel.unary_stream(path)(request, None, headers)
        if not context.add_callback(call.cancel):
            call.cancel()
        self.streams.add(call)
        call.add_done_callback(self.streams.discard)
        try:
            for number, response in enumerate(call, 1):
                yield response
                if number == self.messages_per_stream:
                    raise Lost
        except (Lost, grpc.RpcError) as error:
            _fail(context, error)


def _fail(context: Any, error: Any) -> bytes:
    if isinstance(error, Lost):
        context.abort(grpc.StatusCode.UNAVAILABLE, "lost")
    context.set_trailing_metadata([h for h in error.trailing_metadata() or () if h[0] == "grpc-status-details-bin"])
    context.abort(error.code(), error.details() or "")
    return b""
