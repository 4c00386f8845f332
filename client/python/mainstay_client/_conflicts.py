"""What the earlier runs of a transaction have conflicted with, so that its error can name the busy key."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from ._errors import Indeterminate, NotExecuted
from .generated.mainstay.v1 import kv_pb2 as kv

# Maximum number of characters of a key in a message.
_KEY_CHARS_MAX = 200


@dataclass(slots=True)
class Conflicts:
    count: int = 0
    """Number of runs that have ended in a conflict."""
    last: str = ""
    """The cause of the last one."""

    def add(self, cause: str) -> None:
        self.count += 1
        self.last = cause

    def timed_out(self) -> NotExecuted:
        """Returns the error of a transaction that has no time for another request."""
        return NotExecuted(f"the transaction has timed out, and has written nothing{self._note()}", "TIMEOUT")

    @contextmanager
    def explaining(self) -> Iterator[None]:
        """Adds the conflicts to an error after which the client would have retried, if there had been time."""
        try:
            yield
        except (NotExecuted, Indeterminate) as error:
            error.args = (f"{error}{self._note()}", *error.args[1:])
            raise

    def _note(self) -> str:
        if not self.count:
            return ""
        return f"; {self.count} of the transaction's runs had a conflict; the last one: {self.last}"


def changed(read: kv.Condition) -> str:
    """Describes the read whose condition was not met."""
    if not read.HasField("range"):
        return f"the key {_quoted(read.key)} has changed"
    end = f"to {_quoted(read.range.end)}" if read.range.end else "on"
    return f"the range from {_quoted(read.key)} {end} has changed"


def _quoted(key: bytes) -> str:
    try:
        return repr(key.decode()[:_KEY_CHARS_MAX])
    except UnicodeDecodeError:
        return repr(key[:_KEY_CHARS_MAX])
