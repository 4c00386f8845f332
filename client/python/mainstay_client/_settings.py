"""The settings of a client, from its arguments and from the variables of the command line."""

import os
from collections.abc import Iterable

from ._node import parse_endpoint
from ._tls import Tls, from_environment
from ._values import TIMEOUT_MAX, Seconds, to_seconds


class Settings:
    def __init__(
        self,
        endpoints: str | Iterable[str] | None,
        timeout: Seconds,
        tls: Tls | None,
        token: str | None,
        token_without_tls: bool | None,
    ) -> None:
        if tls is not None and not isinstance(tls, Tls):
            raise TypeError(f'tls must be a Tls such as Tls("ca.crt"), not {type(tls).__name__}')
        self.timeout = to_seconds(timeout, "timeout", TIMEOUT_MAX)
        self.tls = tls or from_environment()
        self.endpoints = _endpoints(endpoints, has_tls=self.tls is not None)
        self.token = _token(token, token_without_tls, has_tls=self.tls is not None)


def _endpoints(given: str | Iterable[str] | None, *, has_tls: bool) -> list[str]:
    if given is None:
        given = os.environ.get("MAINSTAY_ENDPOINTS", "127.0.0.1:7400")
    endpoints = []
    for text in given.split(",") if isinstance(given, str) else given:
        if not isinstance(text, str):
            raise TypeError(f'an endpoint must be a str such as "db1:7400", not {type(text).__name__}')
        if text.strip().startswith("https://") and not has_tls:
            raise ValueError(f"the endpoint {text!r} needs TLS; pass tls=Tls('ca.crt'), or set MAINSTAY_TLS_CA")
        if endpoint := parse_endpoint(text):
            endpoints.append(endpoint)
        elif text.strip():
            raise ValueError(f"the endpoint {text!r} is not HOST:PORT")
    if not endpoints:
        raise ValueError("no endpoint given; pass HOST:PORT or set MAINSTAY_ENDPOINTS")
    return endpoints


def _token(token: str | None, without_tls: bool | None, *, has_tls: bool) -> str | None:
    if token is None:
        token = os.environ.get("MAINSTAY_TOKEN", "")
    if not isinstance(token, str):
        raise TypeError(f"the token must be a str, not {type(token).__name__}")
    token = token.replace("\ufeff", "").strip()
    if not (token.isascii() and token.isprintable()):
        raise ValueError("the token contains characters that no token has")
    if without_tls is None:
        variable = os.environ.get("MAINSTAY_TOKEN_WITHOUT_TLS", "")
        without_tls = variable.lower() not in ("", "0", "f", "false", "n", "no", "off")
    if token and not has_tls and not without_tls:
        raise ValueError(
            "a token needs TLS, because others could read it; pass tls=Tls('ca.crt'), or token_without_tls=True on a "
            "network that you trust"
        )
    return token or None
