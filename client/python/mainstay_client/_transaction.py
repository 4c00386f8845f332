"""Serializable transactions: a function reads at one LSN, and its writes commit if what it has read is unchanged.

The function must never run again if its commit may have been executed.
"""

import dataclasses
import random
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from ._call import CALL_TIME_MIN, Caller
from ._conflicts import Conflicts, changed
from ._errors import ConditionFailed, NeverRetry
from ._lease import BaseLease
from ._overlay import Cursor, Overlay
from ._read import Entry, get_request, to_entry
from ._values import Bytes, Seconds
from ._view import View
from ._write import Ack, Condition, Sessions, Write, Written, check_ack, execute
from .generated.mainstay.v1 import kv_pb2 as kv

# The pause after a conflict is a multiple of the duration of the run, within these bounds. A run may span a failover.
_RUN_TIME_MIN, _RUN_TIME_MAX = 0.001, 0.05
# The maximum of that multiple. About this many transactions can take turns with few conflicts.
_PAUSE_RUNS_MAX = 128
# Maximum time that is reserved for another run. A commit that times out would have an unknown outcome.
_RESERVE_MAX = 1.0


class Run:
    """What one run of a function has read and written."""

    def __init__(self, view: View) -> None:
        self.view = view
        self.began = time.monotonic()
        self.written: Written | None = None
        self._overlay = Overlay()
        self._versions: dict[bytes, int | None] = {}
        self._ranges: list[kv.Condition] = []
        self._conditions: list[kv.Condition] = []

    async def get_many(self, keys: Iterable[Bytes]) -> list[Entry]:
        self.view.check_running()
        wanted = list(get_request(keys).keys)
        entries = {key: self._overlay.entry(key) for key in wanted if self._overlay.decides(key)}
        if others := [key for key in wanted if key not in entries]:
            page = await self.view.get(kv.GetRequest(keys=others))
            self._versions |= dict.fromkeys(others) | {found.key: found.version for found in page.entries}
            entries |= {found.key: to_entry(found) for found in page.entries}
        return [entry for key in wanted if (entry := entries.get(key))]

    def scan(self, request: kv.ScanRequest) -> Cursor:
        self.view.check_running()
        cursor = Cursor(self.view, self._overlay, request)
        self._ranges.append(cursor.condition)
        return cursor

    def add(self, write: Write) -> None:
        self.view.check_running()
        request = kv.WriteRequest.FromString(b"".join(write._encode()))
        self._conditions += request.conditions
        for operation in request.operations:
            self._overlay.add(operation)

    def to_write(self) -> tuple[Write, int]:
        """Returns the commit, and how many of its first conditions are for the reads."""
        write = Write()
        write._request.operations.extend(self._overlay.operations())
        conditions = write._request.conditions
        for key, version in self._versions.items():
            conditions.append((Condition.absent(key) if version is None else Condition.version(key, version))._message)
        conditions.extend(condition for condition in self._ranges if condition.range.lsn)
        reads = len(conditions)
        # The function's own conditions come last. If its reads are outdated, another run may choose other ones.
        conditions.extend(self._conditions)
        return write, reads


class Runs:
    """The runs of one transaction. The clients call the function, because a call of theirs must not contain others."""

    def __init__(self, caller: Caller, sessions: Sessions, ack: Ack, deadline: float) -> None:
        check_ack(ack)
        self._caller, self._sessions, self._ack, self._deadline = caller, sessions, ack, deadline
        self._conflicts = Conflicts()

    @contextmanager
    def running(self) -> Iterator[Run]:
        """Yields the next run. If that loses its view, no exception of the function counts."""
        view = View(self._caller, self._sessions, self._deadline, conflicts=self._conflicts)
        try:
            yield Run(view)
        except Exception:
            if not view.lost:
                raise
        finally:
            view.is_finished = True

    async def finish(self, run: Run) -> bool:
        """Commits a run. Returns `False` after a pause if the function must run again."""
        conflict = run.view.lost or await self._commit(run)
        if conflict is None:
            return True
        self._conflicts.add(str(conflict))
        now = time.monotonic()
        took = now - run.began
        spare = self._deadline - now - CALL_TIME_MIN - min(2 * took, _RESERVE_MAX)
        if spare < 0:
            raise self._conflicts.timed_out()
        pause = min(max(took, _RUN_TIME_MIN), _RUN_TIME_MAX) * min(4**self._conflicts.count, _PAUSE_RUNS_MAX)
        # Not from `random` itself: programs seed it, and their workers would then conflict again and again.
        await self._caller.shell.sleep(random.SystemRandom().uniform(0, min(pause, spare / 4)))
        return False

    async def _commit(self, run: Run) -> str | None:
        """Returns the cause of the conflict if nothing was written, and another run can succeed."""
        write, reads = run.to_write()
        if not write._request.operations:
            return None
        run.view.check_time()
        timeline = position.timeline if (position := run.view.position) else None
        try:
            with self._conflicts.explaining():
                run.written = await execute(self._caller, self._sessions, write, self._ack, self._deadline, timeline)
        except ConditionFailed as error:
            if error.current is None:
                return str(error)
            if error.current.condition < reads:
                return changed(write._request.conditions[error.current.condition])
            error.current = dataclasses.replace(error.current, condition=error.current.condition - reads)
            raise
        except NeverRetry as error:
            if error.code == "CLUSTER_CHANGED":
                return str(error)
            raise
        return None


class BaseTransaction:
    """The writes of a transaction. They are sent only with the commit, so they do not wait."""

    def __init__(self, run: Run) -> None:
        self._run = run

    @property
    def lsn(self) -> int | None:
        """The position of the data that this run reads, or `None` before its first read."""
        position = self._run.view.position
        return position.lsn if position else None

    @property
    def written(self) -> Written | None:
        """The acknowledgement, after this run was committed. It stays `None` if the run has no writes."""
        return self._run.written

    def put(self, key: Bytes, value: Bytes, *, ttl: Seconds | None = None, lease: BaseLease | None = None) -> None:
        """Sets a key. It expires `ttl` seconds after the commit, or when `lease` ends."""
        self._run.add(Write().put(key, value, ttl=ttl, lease=lease))

    def delete(self, key: Bytes) -> None:
        """Deletes a key."""
        self._run.add(Write().delete(key))

    def delete_range(self, start: Bytes, end: Bytes) -> None:
        """Deletes the keys from `start` up to, but not including, `end`. An empty `end` means all later keys."""
        self._run.add(Write().delete_range(start, end))

    def delete_prefix(self, prefix: Bytes) -> None:
        """Deletes all keys that start with `prefix`, which must not be empty."""
        self._run.add(Write().delete_prefix(prefix))

    def condition(self, condition: Condition) -> None:
        """Adds a condition to the commit, such as `lock.condition`. A transaction without writes checks none.

        If it is not met, the transaction raises `ConditionFailed`, and does not run again.
        """
        self._run.add(Write().condition(condition))
