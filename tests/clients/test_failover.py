"""The same scenario in each language, against three nodes with TLS, while the primary is frozen and killed.

For each line of its input, a scenario waits until all its activities have made progress, and prints a line. At the end
of its input, it stops them, and prints its report.
"""

import http.client
import json
import os
import ssl
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from nodes import IS_PRIMARY, ROOT, TIMEOUT, Cluster, mainstay, until

from mainstay_client import Client, Tls, Write

SCENARIOS = {"go": "client/go/testdata/scenario.go", "typescript": "client/typescript/test/scenario.ts"}
ACCOUNTS = [f"bank/account/{number}" for number in range(16)]
STALL_MS_MAX = 3000


@pytest.fixture
def certs(tmp_path):
    for command in ["create-ca", "create-client admin --admin", *(f"create-node node{n}" for n in (1, 2, 3))]:
        mainstay("cert", *command.split(), directory=tmp_path)
    return tmp_path / "certs"


@pytest.fixture
def cluster(tmp_path, certs):
    cluster = Cluster(tmp_path, 3)
    for node in cluster.nodes:
        node.args += ["--tls-cert", certs / f"node{node.number}.crt"]
    try:
        yield cluster.start()
    finally:
        cluster.kill()


def get(node, certs, path):
    context = ssl.create_default_context(cafile=certs / "ca.crt")
    context.load_cert_chain(certs / "admin.crt", certs / "admin.key")
    context.check_hostname = False
    connection = http.client.HTTPSConnection(node.http, timeout=TIMEOUT, context=context)
    try:
        connection.request("GET", path)
        return connection.getresponse().read().decode().splitlines()
    finally:
        connection.close()


def primary(cluster, certs):
    """Waits until both replicas have caught up, so that the cluster survives the loss of its primary."""
    until(lambda: sum(get(node, certs, "/replica?max_lag=500ms") == ["replica"] for node in cluster.nodes) == 2)
    wanted = {IS_PRIMARY, "mainstay_tolerated_failures 1.0"}
    return until(lambda: [node for node in cluster.nodes if wanted <= set(get(node, certs, "/metrics"))])[0]


def hold_lock(db, marker, stop):
    """Competes with the scenario for its lock. A second holder would find the file, or lose an addition."""
    turns = 0
    while not stop.wait(0.05):
        with db.lock("bank/lock", ttl=30):
            marker.touch(exist_ok=False)
            db.put("bank/guarded", str(int(db.get("bank/guarded").value) + 1))
            marker.unlink()
        turns += 1
    return turns


def disturb(cluster, certs, scenario):
    def progress():
        print(file=scenario.stdin, flush=True)
        assert scenario.stdout.readline() == "progress\n"

    progress()
    for _ in range(2):
        frozen = primary(cluster, certs)
        frozen.pause()
        progress()
        frozen.resume()
        progress()
        killed = primary(cluster, certs)
        killed.kill()
        progress()
        killed.start()
        progress()


def test_no_write_is_lost_or_doubled_and_no_call_stalls(project, cluster, certs, tmp_path):
    command = project.build((ROOT / SCENARIOS[project.language]).read_text())
    first = primary(cluster, certs)
    admin = ["--endpoints", cluster.endpoints, "--tls-cert", certs / "admin.crt", "--timeout", f"{TIMEOUT}s"]
    mainstay("user", "create", "bank", "--role", "read-write", "--prefix", "bank/", *admin)
    env = {
        **os.environ,
        "MAINSTAY_TOKEN": mainstay("user", "token", "bank", *admin),
        "MAINSTAY_TLS_CA": str(certs / "ca.crt"),
        # The watch starts at the node that is frozen first.
        "MAINSTAY_HTTP_ENDPOINTS": ",".join(node.http for node in sorted(cluster.nodes, key=lambda n: n is not first)),
    }
    marker = tmp_path / "held"
    stop = threading.Event()
    with Client(cluster.endpoints, tls=Tls(cert=certs / "admin.crt"), timeout=TIMEOUT) as db:
        opening = Write().put("bank/count", "0").put("bank/guarded", "0")
        for account in ACCOUNTS:
            opening = opening.put(account, "1000")
        db.write(opening)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with ThreadPoolExecutor() as pool, subprocess.Popen([*command, marker], env=env, **pipes) as scenario:
            python = pool.submit(hold_lock, db, marker, stop)
            try:
                disturb(cluster, certs, scenario)
                stop.set()
                python_turns = python.result()
                report = json.loads(scenario.communicate(timeout=TIMEOUT)[0])
            finally:
                stop.set()
                scenario.kill()
        stored = {entry.key.decode(): entry.value.decode() for entry in db.scan("bank/")}

    print(project.language, {name: report[name] for name in ("rounds", "longest_ms")}, "python", python_turns)
    assert [int(stored[account]) - 1000 for account in ACCOUNTS] == report["moved"]
    assert int(stored["bank/count"]) == report["rounds"]["increment"]
    assert python_turns > 0
    assert int(stored["bank/guarded"]) == report["rounds"]["lock"] + python_turns
    assert report["cache"] == stored
    assert max(report["longest_ms"].values()) <= STALL_MS_MAX
