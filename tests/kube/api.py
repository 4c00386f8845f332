"""A small client for the apiserver that KUBECONFIG names. Starting kubectl for each request would take minutes."""

import http.client
import json
import os
import ssl
import threading
import time
from pathlib import Path

PATIENCE = 120
CONFIG = json.loads(Path(os.environ["KUBECONFIG"]).read_text())
CLUSTER = CONFIG["clusters"][0]["cluster"]
TLS = ssl.create_default_context(cafile=CLUSTER["certificate-authority"])
LOGIN = {"Authorization": "Bearer " + CONFIG["users"][0]["user"]["token"]}
local = threading.local()


class Refused(Exception):
    """The apiserver answered with an error."""

    def __init__(self, code, text):
        super().__init__(code, text)
        self.code = code


def connect():
    return http.client.HTTPSConnection(CLUSTER["server"].removeprefix("https://"), context=TLS, timeout=PATIENCE)


def call(method, path, body=None, kind="json"):
    if not hasattr(local, "connection"):
        local.connection = connect()
    end = time.monotonic() + PATIENCE
    may_be_done = False
    while True:
        local.connection.request(method, path, body and json.dumps(body), {"Content-Type": f"application/{kind}", **LOGIN})
        response = local.connection.getresponse()
        text = response.read().decode()
        if response.status < 300:
            return json.loads(text) if text.startswith("{") else text
        if may_be_done and (method, response.status) == ("POST", 409):
            return get(f"{path}/{body['metadata']['name']}")
        if may_be_done and (method, response.status) == ("DELETE", 404):
            return None
        # A write that is in progress when the primary dies has an unknown outcome. No other failure is acceptable.
        is_cut = "request timed out" in text or ("code = Unavailable" in text and "no connection available" not in text)
        if is_cut and method != "GET" and os.environ["SCENARIO"] == "kill":
            print(f"unknown outcome: {method} {path}")
            may_be_done = True
        elif not response.getheader("Retry-After"):
            raise Refused(response.status, text)
        assert time.monotonic() < end, text
        time.sleep(0.1)


def get(path):
    return call("GET", path)


def post(path, name, **fields):
    return call("POST", path, {"metadata": {"name": name}, **fields})


def merge(path, **fields):
    return call("PATCH", path, fields, "merge-patch+json")


def delete(path):
    return call("DELETE", path)


def status(request, *args):
    """Returns the HTTP status of a request."""
    try:
        request(*args)
        return 200
    except Refused as e:
        return e.code


def follow(path, version):
    """Starts a watch, and returns its events."""
    connection = connect()
    connection.request("GET", f"{path}?watch=1&resourceVersion={version}", headers=LOGIN)
    response = connection.getresponse()
    if response.status != 200:
        raise Refused(response.status, response.read())

    def events():
        for event in map(json.loads, response):
            if event["type"] == "ERROR":
                raise Refused(event["object"]["code"], event)
            yield event["type"], event["object"]["metadata"]["name"]
        connection.close()

    return events()


def until(ask, expected):
    end = time.monotonic() + PATIENCE
    while (found := ask()) != expected:
        assert time.monotonic() < end, f"expected {expected}, still found {found}"
        time.sleep(0.1)
