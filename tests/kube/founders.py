"""Checks which responses of another founder let a pod without data start its node: founders.py CHART"""

import http.server
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

SCRIPT = "".join((Path(sys.argv[1]) / name).read_text() for name in ("members.sh", "start.sh"))
HOST = f"127.{random.randrange(1, 255)}.{random.randrange(1, 255)}.1"
URL = f"http://{HOST}:7402"
responses = {"/cluster": (200, '{"data": {"exists": "true"}}')}


class Handler(http.server.BaseHTTPRequestHandler):
    """Plays the API, the other founders, and a web proxy that reaches neither."""

    def do_GET(self):
        status, body = responses.get(self.path, (503, "no upstream"))
        self.send_response(status)
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


def first_line(directory, proxy):
    variables = {
        "PATH": f"{directory}:{os.environ['PATH']}",
        "http_proxy": proxy,
        "ACCOUNT": directory,
        "VOTERS": "3",
        "CHECK_URL": f"{URL}/primary",
        "CLUSTER_URL": f"{URL}/cluster",
        "MAINSTAY__NODE__ID": "1",
        "MAINSTAY__NODE__DATA": f"{directory}/data",
        "MAINSTAY__NODE__PEERS": ",".join(f"{n}={HOST}:7401" for n in (1, 2, 3)),
    }
    command = ["bash", "-c", SCRIPT]
    with subprocess.Popen(command, env=variables, stderr=subprocess.PIPE, text=True, start_new_session=True) as pod:
        try:
            return pod.stderr.readline()
        finally:
            os.killpg(pod.pid, signal.SIGKILL)


threading.Thread(target=http.server.HTTPServer((HOST, 7402), Handler).serve_forever, daemon=True).start()
with tempfile.TemporaryDirectory() as directory:
    for name, text in {"token": "test", "ca.crt": "", "mainstay": "#!/bin/sh\necho the node starts >&2"}.items():
        Path(directory, name).write_text(text)
    Path(directory, "mainstay").chmod(0o755)
    for proxy in ("", URL):
        for response in [(200, "ok\n"), (503, "no upstream"), (404, ""), (302, ""), (200, "<html>Sign in</html>")]:
            responses["/livez"] = response
            line = first_line(directory, proxy)
            expected = "the node starts" if response == (200, "ok\n") else "waits for a pod"
            assert expected in line, (proxy, response, line)
