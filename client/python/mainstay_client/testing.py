"""A real node for the tests of your program. It needs the `mainstay` binary.

with TemporaryNode() as node, Client(node.endpoint) as db:
    db.put("a", "1")
"""

import contextlib
import os
import selectors
import shutil
import subprocess
import tempfile
from pathlib import Path

from ._values import TIMEOUT_MAX, Seconds, to_seconds

__all__ = ["TemporaryNode"]

_ANY_PORT = "127.0.0.1:0"


class TemporaryNode:
    """Starts a node with an empty directory and free ports, and waits until it is ready.

    `close`, or the end of a `with` block, kills the node and deletes its directory. If this process dies, so does the
    node, but its directory stays. The node gets no `MAINSTAY_…` variables, so it cannot reach a real repository.

    Args:
        flags: Further arguments of `mainstay server`, such as `"--repository", url`.
        binary: The program. The default is `MAINSTAY_BINARY`, or else `mainstay` in the `PATH`.
        timeout: The seconds to wait for the node.

    Raises:
        FileNotFoundError: The program does not exist.
        RuntimeError: The node has ended, or was not ready in time. The message contains its log.
    """

    endpoint: str
    """The address for `Client` and `AsyncClient`."""
    http_endpoint: str
    """The address of the console, the HTTP API and the metrics."""

    def __init__(
        self, *flags: str | os.PathLike[str], binary: str | os.PathLike[str] | None = None, timeout: Seconds = 60
    ) -> None:
        seconds = to_seconds(timeout, "timeout", TIMEOUT_MAX)
        command = [_find(binary), "server", "--end-with-stdin", *flags]
        self._owner = os.getpid()
        with contextlib.ExitStack() as cleanup:
            directory = Path(tempfile.mkdtemp(prefix="mainstay-"))
            cleanup.callback(shutil.rmtree, directory, ignore_errors=True)
            self._log = directory / "log"
            self._last_log: str | None = None
            with self._log.open("ab") as log:
                # In a session of its own, the node survives Ctrl-C in a debugger.
                self._process = subprocess.Popen(
                    command,
                    env=_environment(directory),
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=log,
                    start_new_session=True,
                )
            cleanup.enter_context(self._process)
            cleanup.callback(self._process.kill)
            fields = self._ready_line(seconds)
            self.endpoint, self.http_endpoint = fields["client"], fields["http"]
            self._cleanup = cleanup.pop_all()

    def _ready_line(self, timeout: float) -> dict[str, str]:
        output = self._process.stdout
        assert output
        with selectors.DefaultSelector() as selector:
            selector.register(output, selectors.EVENT_READ)
            if not selector.select(timeout):
                raise RuntimeError(f"the node was not ready after {timeout:g} s:\n{self.log()}")
        line = output.readline().decode(errors="replace")
        if not line.startswith("ready "):
            raise RuntimeError(f"the node did not start:\n{line}{self.log()}")
        return dict(field.partition("=")[::2] for field in line.split()[1:])

    @property
    def pid(self) -> int:
        """The ID of the node's process, for example to pause it with `SIGSTOP`."""
        return self._process.pid

    def log(self) -> str:
        """Returns what the node has logged, also after `close`."""
        return self._log.read_text("utf-8", "replace") if self._last_log is None else self._last_log

    def close(self) -> None:
        """Kills the node, and deletes its directory. In a forked child, this does nothing."""
        if os.getpid() == self._owner:
            with self._cleanup:
                self._last_log = self.log()

    def __enter__(self) -> "TemporaryNode":
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"<TemporaryNode {self.endpoint}>"


def _find(binary: str | os.PathLike[str] | None) -> str:
    name = os.fspath(binary or os.environ.get("MAINSTAY_BINARY") or "mainstay")
    if found := shutil.which(name):
        return found
    raise FileNotFoundError(f"found no program {name!r}; add Mainstay's binary to the PATH, or set MAINSTAY_BINARY")


def _environment(directory: Path) -> dict[str, str]:
    """The settings are variables, so that flags can override them."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("MAINSTAY_")}
    ports = {f"MAINSTAY__LISTEN__{port}": _ANY_PORT for port in ("CLIENT", "PEER", "HTTP")}
    return {**inherited, **ports, "MAINSTAY__NODE__DATA": str(directory / "data")}
