#!/usr/bin/env python3
"""Runs two PostgreSQL servers under Patroni on three Mainstay nodes. Kills the primary of Mainstay, then that of PostgreSQL.

    apt-get install patroni python3-etcd postgresql && cargo build && tests/etcd/patroni_failover.py
"""

import base64
import contextlib
import glob
import json
import os
import pathlib
import shutil
import signal
import subprocess

from cluster import cluster, fetch, free_address, passed, primary, lacks, until

PATRONI = shutil.which("patroni") or lacks("patroni")
# Earlier versions do not know version 3 of etcd's API.
if subprocess.check_output([PATRONI, "--version"], text=True).split()[-1].startswith("1."):
    lacks("Patroni 2.0 or later")
INITDB = shutil.which("initdb") or max(glob.glob("/usr/lib/postgresql/*/bin/initdb"), default=None) or lacks("PostgreSQL")
PROGRAMS = pathlib.Path(INITDB).resolve().parent
# PostgreSQL refuses to run as root.
USER = "postgres" if os.geteuid() == 0 else None
# The shortest lease that Patroni accepts.
TTL_S = 20


class Server:
    """Patroni and its PostgreSQL."""

    def __init__(self, name, directory, nodes):
        self.api = free_address()
        self.address = free_address()
        self.home = directory / name
        self.home.mkdir()
        settings = {
            "scope": "shop",
            "name": name,
            "etcd3": {"hosts": [node.etcd for node in nodes]},
            "restapi": {"listen": self.api, "connect_address": self.api},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": {"ttl": TTL_S, "loop_wait": 1, "retry_timeout": 9}, "initdb": ["no-sync", "no-locale"]},
            "postgresql": {
                "listen": self.address,
                "connect_address": self.address,
                "bin_dir": str(PROGRAMS),
                "data_dir": str(self.home / "data"),
                "pgpass": str(self.home / "pgpass"),
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "basebackup": [{"checkpoint": "fast"}, "no-sync"],
                "parameters": {"unix_socket_directories": str(self.home), "fsync": "off"},
            },
        }
        (self.home / "patroni.yml").write_text(json.dumps(settings))
        if USER:
            directory.chmod(0o755)
            shutil.chown(self.home, USER)
        with open(directory / f"{name}.log", "w") as log:
            environment = {**os.environ, "HOME": str(self.home)}
            self.process = subprocess.Popen(
                [PATRONI, "patroni.yml"], cwd=self.home, env=environment, user=USER, stdout=log, stderr=log
            )

    def sql(self, statement):
        command = [PROGRAMS / "psql", f"postgresql://postgres@{self.address}", "-XAtc", statement]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()

    def kill(self):
        """Ends both processes as a crash of their machine would: the lease is not revoked."""
        if self.process.returncode is None:
            self.process.kill()
            self.process.wait()
            with contextlib.suppress(OSError):
                os.kill(int((self.home / "data/postmaster.pid").read_text().split()[0]), signal.SIGQUIT)


def leader_key(nodes):
    request = {"key": base64.b64encode(b"/service/shop/leader").decode()}
    return json.loads(until("an answer", lambda: fetch(primary(nodes).etcd, "/v3/kv/range", request)))["kvs"][0]


def main():
    with cluster() as (directory, nodes), contextlib.ExitStack() as cleanup:
        first = Server("first", directory, nodes)
        cleanup.callback(first.kill)
        until("a PostgreSQL primary", lambda: fetch(first.api, "/primary"))
        first.sql("create table orders as select 1 as id")
        second = Server("second", directory, nodes)
        cleanup.callback(second.kill)
        until("a PostgreSQL replica", lambda: second.sql("select count(*) from orders") == "1")
        # PostgreSQL answers before Patroni knows that it runs. Until then, Patroni does not apply changed settings.
        until("the end of the start", lambda: fetch(second.api, "/replica"))
        passed("Patroni has started a primary and a replica")

        before = leader_key(nodes)
        started = first.sql("select pg_postmaster_start_time()")
        primary(nodes).kill()
        # Both must notice a change through their watches.
        change = [pathlib.Path(PATRONI).with_name("patronictl"), "-c", first.home / "patroni.yml", "edit-config"]
        change += ["--force", "--quiet", "--pg", "work_mem=7MB"]
        until("patronictl", lambda: subprocess.run(change, check=True, capture_output=True))
        until("the new setting", lambda: first.sql("show work_mem") == second.sql("show work_mem") == "7MB")
        first.sql("insert into orders values (2)")
        until("the second order", lambda: second.sql("select count(*) from orders") == "2")
        assert leader_key(nodes) == before and first.sql("select pg_postmaster_start_time()") == started
        passed("the primary of Mainstay is killed: PostgreSQL keeps its primary, and patronictl changes a setting")

        first.kill()
        until("the promotion", lambda: second.sql("select pg_is_in_recovery()") == "f")
        second.sql("insert into orders values (3)")
        assert second.sql("select count(*) from orders") == "3"
        assert base64.b64decode(leader_key(nodes)["value"]) == b"second"
        passed("the primary of PostgreSQL is killed: its lease ends, and the replica takes over with all rows")


if __name__ == "__main__":
    main()
