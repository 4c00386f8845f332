"""TLS, tokens, and the variables of the command line."""

import os
import pickle
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from conftest import Connect
from line import Line, until_frames
from nodes import TIMEOUT, Cluster, Node, mainstay, until
from programs import Programs

from mainstay_client import Client, NeverRetry, NotExecuted, Tls


@pytest.fixture(scope="module")
def certs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("tls")
    for command in ["create-ca", "create-node node1", "create-client alice --admin", "create-client app"]:
        mainstay("cert", *command.split(), directory=directory)
    return directory / "certs"


@pytest.fixture(scope="module")
def node(certs: Path) -> Iterator[Node]:
    cluster = Cluster(certs.parent, 1, "--tls-cert", certs / "node1.crt")
    try:
        yield cluster.start().nodes[0]
    finally:
        cluster.kill()


@pytest.fixture(scope="module")
def token(node: Node, certs: Path) -> str:
    admin = ["--endpoints", node.endpoint, "--tls-cert", certs / "alice.crt", "--timeout", f"{TIMEOUT}s"]
    mainstay("user", "create", "app", "--role", "read-write", "--prefix", "app/", *admin)
    return mainstay("user", "token", "app", *admin)


def may_write(db: Client, key: str) -> bool:
    try:
        db.put(key, "1")
    except NeverRetry as error:
        assert error.code == "PERMISSION_DENIED"
        return False
    return True


def test_a_token_has_the_rights_of_its_user(
    connect: Connect, node: Node, certs: Path, token: str, tmp_path: Path
) -> None:
    # As PowerShell saves it.
    (tmp_path / "ca.crt").write_text((certs / "ca.crt").read_text(), "utf-16", newline="\r\n")
    with connect(node.endpoint, tls=Tls(tmp_path / "ca.crt"), token=token) as db:
        assert [may_write(db, "app/1"), may_write(db, "secret")] == [True, False]
        assert [entry.key for entry in db.scan("app/")] == [b"app/1"]
        assert token.strip() not in repr(db)
    with connect(node.endpoint, tls=Tls(certs / "ca.crt"), token="wrong") as db, pytest.raises(NeverRetry) as error:
        db.get("app/1")
    assert (error.value.code, error.value.reason) == ("UNAUTHENTICATED", None)


def test_a_user_is_suspended_after_a_restore(connect: Connect, certs: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, "--tls-cert", certs / "node1.crt")
    (node,) = cluster.nodes
    admin = ["--endpoints", node.endpoint, "--tls-cert", certs / "alice.crt", "--timeout", f"{TIMEOUT}s"]
    try:
        node.start()
        mainstay("user", "create", "app", "--role", "read-write", *admin)
        token = mainstay("user", "token", "app", *admin)
        mainstay("backup", "create", *admin)
        with connect(node.endpoint, tls=Tls(certs / "ca.crt"), token=token, timeout=TIMEOUT) as db:
            db.put("a", "1", ack="archived")
        node.kill()
        shutil.rmtree(node.data)
        mainstay("restore", "--repository", cluster.repository, "--to-latest", "--data", node.data)
        node.args.append("--take-over")
        node.start()
        # A write of the administrator waits until the node is the primary.
        mainstay("put", "b", "1", *admin)

        with connect(node.endpoint, tls=Tls(certs / "ca.crt"), token=token, timeout=TIMEOUT) as db:
            with pytest.raises(NeverRetry, match="the user is suspended") as error:
                db.get("a")
            assert (error.value.code, error.value.reason) == ("UNAUTHENTICATED", "user_suspended")
            assert pickle.loads(pickle.dumps(error.value)).reason == "user_suspended"
            mainstay("user", "confirm", "--yes", *admin)
            assert db.get("a")
    finally:
        cluster.kill()


def test_the_variables_of_the_command_line_apply(
    connect: Connect, node: Node, certs: Path, token: str, shared: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(certs.parent))
    secure = {"ENDPOINTS": f" {node.endpoint}, "}
    for variables, is_admin in [
        ({**secure, "TLS_CERT": "~/certs/alice.crt"}, True),
        ({**secure, "TLS_CA": "~/certs/ca.crt", "TLS_CERT": "", "TOKEN": token}, False),
        ({"ENDPOINTS": shared.endpoints, "TOKEN": token, "TOKEN_WITHOUT_TLS": "1"}, True),
    ]:
        with monkeypatch.context() as patch:
            for name, value in variables.items():
                patch.setenv(f"MAINSTAY_{name}", value)
            with connect() as db:
                assert may_write(db, "secret") == is_admin


def test_a_client_follows_its_certificate_files(
    connect: Connect, node: Node, certs: Path, token: str, tmp_path: Path
) -> None:
    for ending in ("crt", "key"):
        shutil.copy(certs / f"app.{ending}", tmp_path / f"own.{ending}")
    with connect(node.endpoint, tls=Tls(certs / "ca.crt", tmp_path / "own.crt")) as db:
        assert not may_write(db, "secret")
        shutil.copy(certs / "alice.crt", tmp_path / "own.crt")
        with pytest.raises(ValueError, match=r"own\.key"):
            Tls(certs / "ca.crt", tmp_path / "own.crt")
        shutil.copy(certs / "alice.key", tmp_path / "own.key")
        until(lambda: may_write(db, "secret"))


def test_frames_follow_the_certificate_files(
    connect: Connect, node: Node, certs: Path, token: str, tmp_path: Path
) -> None:
    def become(user: str) -> None:
        for ending in ("crt", "key"):
            shutil.copy(certs / f"{user}.{ending}", tmp_path / f"own.{ending}")

    become("app")
    with (
        Line(node.endpoint, 1e9) as line,
        connect(line.endpoint, tls=Tls(certs / "ca.crt", tmp_path / "own.crt")) as db,
    ):
        until_frames(db, line)
        assert not may_write(db, "secret")
        become("alice")
        until(lambda: may_write(db, "secret"))
        until_frames(db, line)
        value = os.urandom(8 << 20)
        db.put("secret", value)
        assert [entry.value == value for entry in db.get_many(["secret"])] == [True]


def test_frames_have_the_rights_of_their_token_until_it_is_revoked(connect: Connect, node: Node, certs: Path) -> None:
    admin = ["--endpoints", node.endpoint, "--tls-cert", certs / "alice.crt", "--timeout", f"{TIMEOUT}s"]
    mainstay("user", "create", "guest", "--role", "read-write", "--prefix", "app/", *admin)
    token = mainstay("user", "token", "guest", *admin)
    with Line(node.endpoint, 1e9) as line, connect(line.endpoint, tls=Tls(certs / "ca.crt"), token=token) as db:
        until_frames(db, line)
        assert [may_write(db, "app/1"), may_write(db, "secret")] == [True, False]
        mainstay("user", "delete", "guest", *admin)
        with pytest.raises(NeverRetry) as error:
            db.get("app/1")
        assert error.value.code == "UNAUTHENTICATED"


GEVENT = """
import sys
from mainstay_client import Client, Tls
tls = Tls(cert=sys.argv[2])
from gevent import monkey
monkey.patch_all()
db = Client(sys.argv[1], tls=tls, timeout=120)
while not db.get(sys.argv[1]):
    pass
value = bytes(range(256)) * 40_000
db.put("large", value)
assert db.get("large").value == value
"""


def test_frames_work_with_tls_under_gevent(node: Node, certs: Path, shared: Cluster) -> None:
    with Line(node.endpoint, 1e9) as line, Programs(shared) as programs:
        program = programs.start("-W", "ignore", "-c", GEVENT, line.endpoint, str(certs / "alice.crt"))
        until(lambda: any(link.bytes_sent > 20_000 for link in line.framed()))
        with Client(node.endpoint, tls=Tls(cert=certs / "alice.crt"), timeout=TIMEOUT) as db:
            db.put(line.endpoint, "")
        program.finish()


def test_wrong_settings_fail_at_once_and_say_what_to_change(
    connect: Connect, node: Node, certs: Path, shared: Cluster, tmp_path: Path
) -> None:
    mainstay("cert", "create-ca", directory=tmp_path)
    plain, tls = shared.nodes[0], Tls(certs / "ca.crt")
    for endpoint, settings, says in [
        (node.endpoint, None, "requires TLS"),
        (node.endpoint, Tls(tmp_path / "certs/ca.crt"), "another CA"),
        (node.http, tls, "port for clients"),
        (plain.endpoint, tls, "does not use TLS"),
        (plain.http, None, "port for clients"),
        (plain.peer, None, "port for clients"),
    ]:
        # The test would time out before the client.
        with connect(endpoint, tls=settings, timeout=3600) as db, pytest.raises(NotExecuted, match=says):
            db.put("a", "1")
    with pytest.raises(ValueError, match="PEM"):
        Tls(Path(__file__))
