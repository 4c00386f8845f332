"""Runs programs that use the client in processes of their own."""

import os
import subprocess
import sys
from pathlib import Path

from nodes import ROOT, TIMEOUT, Cluster

PACKAGE = ROOT / "client/python"


def _environment(cluster: Cluster) -> dict[str, str]:
    return {**os.environ, "MAINSTAY_ENDPOINTS": cluster.endpoints, "PYTHONPATH": str(PACKAGE), "PYTHONUNBUFFERED": "1"}


def run(cluster: Cluster, *args: str | Path) -> str:
    """Returns the output. The program must succeed, and so must its threads, tasks and destructors."""
    env = _environment(cluster)
    done = subprocess.run([sys.executable, "-B", *args], env=env, capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
    return done.stdout


class Program(subprocess.Popen[str]):
    def line(self) -> str:
        """Waits for the next line of the output."""
        assert self.stdout
        return self.stdout.readline().strip()

    def finish(self) -> str:
        """Ends the input, and returns the rest of the output."""
        output, _ = self.communicate(timeout=TIMEOUT)
        assert self.returncode == 0
        return output


class Programs:
    """Programs that end with the block."""

    def __init__(self, cluster: Cluster) -> None:
        self._env = _environment(cluster)
        self._started: list[Program] = []

    def start(self, *args: str, executable: str | Path | None = None) -> Program:
        command = [executable, *args] if executable else [sys.executable, "-B", *args]
        self._started.append(Program(command, env=self._env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        return self._started[-1]

    def __enter__(self) -> "Programs":
        return self

    def __exit__(self, *exception: object) -> None:
        for program in self._started:
            with program:
                program.kill()
