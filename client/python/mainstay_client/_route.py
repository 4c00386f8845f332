"""Finds the primary.

While a call waits for a primary, or for the answer of a silent one, a thread for each node asks that node. Calls go
only to a node that says itself that it is the primary, and the highest term wins. If the primary is out of reach, a
node that can forward the question becomes the *relay*, and forwards the calls.
"""

import math
import os
import random
import threading
import time
import weakref
from collections.abc import Callable
from dataclasses import dataclass

import grpc

from ._errors import Error, NeverRetry, NotExecuted, from_status
from ._node import Node, parse_endpoint
from ._tls import Tls
from .generated.mainstay.v1 import kv_pb2 as kv

SILENCE = 0.1
"""Seconds without an answer after which a call checks whether another node has become the primary."""

# A node that knows no primary answers after half a second.
_ASK_TIMEOUT = 2.0
# Time without a primary after which the client looks for a relay. A failover usually takes less.
_RELAY_AFTER = 1.5
# Time between two attempts to do without the relay.
_DIRECT_INTERVAL = 5.0
_PAUSE_MIN, _PAUSE_MAX = 0.025, 0.5
# Maximum number of nodes that the client knows only because another node has named them.
_NAMED_MAX = 16
_HEADER = "mainstay-cluster"
_FORWARD = (("mainstay-forward", "1"),)
# With these errors, a node is still the primary.
_BUSY = {"OVERLOADED", "QUOTA_EXCEEDED", "DISK_FULL"}

Metadata = tuple[tuple[str, str], ...]


@dataclass(frozen=True)
class Primary:
    node: Node
    term: tuple[int, int]
    """The start of the timeline, and the epoch. An older timeline can have higher epochs if its nodes still run."""
    metadata: Metadata
    """The headers for calls. With them, a node that has other data by now refuses the call."""
    is_relay: bool


@dataclass(eq=False)
class _Known:
    node: Node
    is_asked: bool = False
    asked_at: float = -math.inf
    problem: Error | None = None
    """Why the node is not the primary, if that is known."""


class Route:
    """The nodes and the primary, as far as a client knows them. All methods are safe in threads."""

    def __init__(self, endpoints: list[str], tls: Tls | None, token: str | None) -> None:
        self._tls = tls
        self._login: Metadata = (("authorization", f"Bearer {token}"),) if token else ()
        self._changed = threading.Condition()
        self._given = {endpoint: _Known(Node(endpoint, tls)) for endpoint in endpoints}
        self._named: dict[str, _Known] = {}
        # The cluster and the timeline that the client is bound to, and their header.
        self._cluster = self._timeline = self._header = ""
        self._term = (0, 0)
        self._primary: Primary | None = None
        self._ask_until = self._tried_direct = -math.inf
        self._is_closed = False
        # Number of threads that wait until no question is in progress.
        self._stopping = 0
        with _ROUTES_LOCK:
            _ROUTES.add(self)

    def primary(self, deadline: float, is_canceled: Callable[[], bool]) -> Primary:
        """Returns the primary. Waits for one until the deadline, unless waiting cannot help."""
        begun = time.monotonic()
        with self._changed:
            while self._primary is None:
                if self._is_closed or is_canceled():
                    raise NeverRetry("the client is closed", "CLOSED")
                if error := self._misconfigured(begun):
                    raise error
                left = deadline - time.monotonic()
                if left <= 0:
                    raise self._no_primary()
                self._ask_all()
                self._changed.wait(min(left, SILENCE))
            if self._primary.is_relay and begun - self._tried_direct >= _DIRECT_INTERVAL:
                self._tried_direct = begun
                self._ask_all()
            return self._primary

    def is_replaced(self, primary: Primary) -> bool:
        """Whether there is a newer primary. The client looks for one as long as a call repeats this question."""
        with self._changed:
            self._ask_all()
            return self._is_closed or self._term > primary.term

    def failed(self, primary: Primary, error: Error) -> None:
        """Lets the next call look for the primary again, unless the error shows that it is still there."""
        if isinstance(error, NeverRetry) or error.code in _BUSY:
            return
        with self._changed:
            if self._primary is primary:
                self._set_primary(None)

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._set_primary(None)
            nodes = self._all()
        for known in nodes:
            known.node.close()
        self.finish_questions()

    def finish_questions(self) -> None:
        """Waits for the threads that ask. They continue for a moment after the call that has needed them."""
        with self._changed:
            self._stopping += 1
            try:
                self._changed.notify_all()
                self._changed.wait_for(lambda: not any(known.is_asked for known in self._all()), 2 * _ASK_TIMEOUT)
            finally:
                self._stopping -= 1

    def _may_ask(self) -> bool:
        return not self._is_closed and not self._stopping

    def _all(self) -> list[_Known]:
        return [*self._given.values(), *self._named.values()]

    def _set_primary(self, primary: Primary | None) -> None:
        self._primary = primary
        self._changed.notify_all()

    def _misconfigured(self, since: float) -> Error | None:
        """Returns an error if each node has just shown that the client has a wrong port or wrong TLS settings."""
        problems = [known.problem if known.asked_at >= since else None for known in self._all()]
        if all(problem and (problem.code == "TLS" or isinstance(problem, NeverRetry)) for problem in problems):
            return self._no_primary()
        return None

    def _no_primary(self) -> Error:
        nodes = self._all()
        problems = [k.problem or NotExecuted(f"{k.node.endpoint} did not answer in time", "TIMEOUT") for k in nodes]
        codes = [problem.code for problem in problems]
        code = next((code for code in ("NOT_PRIMARY", "WRONG_CLUSTER", "TLS") if code in codes), "UNREACHABLE")
        return NotExecuted(f"found no primary: {'; '.join(map(str, problems))}", code)

    def _ask_all(self) -> None:
        self._ask_until = time.monotonic() + 2 * SILENCE
        for known in self._all():
            if not known.is_asked and self._may_ask():
                threading.Thread(target=self._keep_asking, args=(known,), name="mainstay-ask", daemon=True).start()
                known.is_asked = True

    def _keep_asking(self, known: _Known) -> None:
        """Asks at least once, even if another node has answered: that one may belong to an older timeline."""
        answered_at = had_primary_at = time.monotonic()
        while True:
            self._ask(known, forward=False)
            now = time.monotonic()
            is_replica = known.problem is not None and known.problem.code == "NOT_PRIMARY"
            answered_at = now if is_replica else answered_at
            had_primary_at = now if self._primary else had_primary_at
            if is_replica and now - had_primary_at >= _RELAY_AFTER:
                self._ask(known, forward=True)
            # The pause grows while the node is of no use. It is random, so that clients do not all ask at once.
            pause = random.uniform(_PAUSE_MIN, min(2 * _PAUSE_MIN + (now - answered_at) / 20, _PAUSE_MAX))
            with self._changed:
                primary = self._primary
                # The primary is the last to learn of its successor.
                self._wait_for_other(primary, _PAUSE_MAX if primary and primary.node is known.node else pause)
                if not self._may_ask() or time.monotonic() >= self._ask_until or known not in self._all():
                    known.is_asked = False
                    self._changed.notify_all()
                    return

    def _wait_for_other(self, primary: Primary | None, timeout: float) -> None:
        self._changed.wait_for(lambda: self._primary is not primary or not self._may_ask(), timeout)

    def _ask(self, known: _Known, *, forward: bool) -> None:
        node, begun = known.node, time.monotonic()
        question = kv.FindPrimaryRequest(after_epoch=self._term[1])
        metadata = self._login + (_FORWARD if forward else ())
        connection = node.connection()
        if self._is_closed:
            connection.close()
            return
        try:
            answer, call = connection.find_primary.with_call(question, _ASK_TIMEOUT, metadata)
        except ValueError:
            # Another thread has closed the connection.
            return
        except grpc.RpcError as status:
            if forward or connection.is_closed:
                return
            node.disconnect()
            problem = from_status(node.endpoint, status, writes=False)
            if not self._cluster and node.requires_tls():
                needs = "the client needs the certificate of the CA, and a certificate of its own or a token"
                problem = NotExecuted(f"{node.endpoint} requires TLS; {needs}", "TLS")
            with self._changed:
                known.problem, known.asked_at = problem, begun
                self._changed.notify_all()
            return
        header = next((str(value) for name, value in call.initial_metadata() or () if name == _HEADER), "")
        with self._changed:
            known.problem = self._bind(node, header) or self._learn(node, answer, is_relay=forward)
            known.asked_at = begun

    def _bind(self, node: Node, header: str) -> Error | None:
        """Binds the client to the first cluster, and follows its newest timeline. Returns why a node is foreign."""
        parts = header.split("/")
        if len(parts) < 3 or not parts[2].isdecimal():
            # A witness has no data, and so no header.
            return None
        cluster, timeline, start = parts[0], parts[1], int(parts[2])
        # The start is an estimate while a timeline is new, so it does not identify one.
        if (cluster, timeline) == (self._cluster, self._timeline):
            return None
        if self._cluster and cluster != self._cluster:
            why = f"belongs to cluster {cluster}, but this client uses {self._cluster}; a new client accepts another"
        elif start <= self._term[0]:
            why = "has an old timeline of this cluster, which was restored or promoted elsewhere"
        else:
            self._cluster, self._timeline, self._header, self._term = cluster, timeline, header, (start, 0)
            self._set_primary(None)
            return None
        return NotExecuted(f"{node.endpoint} {why}", "WRONG_CLUSTER")

    def _learn(self, node: Node, answer: kv.FindPrimaryResponse, *, is_relay: bool) -> Error | None:
        """Takes the answer of a node of this client's timeline. Returns why it is not the primary."""
        if not answer.is_primary:
            self._add(answer.primary_addr)
            return NotExecuted(f"{node.endpoint} is not the primary", "NOT_PRIMARY")
        term = (self._term[0], answer.epoch)
        if term < self._term:
            verb = "reaches" if is_relay else "is"
            why = f"{verb} the primary of epoch {answer.epoch}, but this client has seen epoch {self._term[1]}"
            advice = "the data may have been set back to older disks, and the application needs a new client"
            return NotExecuted(f"{node.endpoint} {why}; if that lasts, {advice}", "NOT_PRIMARY")
        is_better = self._primary is None or term > self._term or (self._primary.is_relay and not is_relay)
        if is_better and not self._is_closed:
            metadata = self._login + (((_HEADER, self._header),) if self._header else ())
            self._term = term
            self._set_primary(Primary(node, term, metadata + (_FORWARD if is_relay else ()), is_relay))
        return None

    def _add(self, named: str) -> None:
        endpoint = parse_endpoint(named)
        if endpoint is None or endpoint in self._given or endpoint in self._named:
            return
        if len(self._named) == _NAMED_MAX:
            del self._named[next(iter(self._named))]
        self._named[endpoint] = _Known(Node(endpoint, self._tls))
        self._ask_all()


_ROUTES: weakref.WeakSet[Route] = weakref.WeakSet()
_ROUTES_LOCK = threading.RLock()


def _before_fork() -> None:
    """gRPC can crash if a process forks during a call. A program controls its own calls, but not the questions."""
    _ROUTES_LOCK.acquire()
    for route in list(_ROUTES):
        route.finish_questions()


def _after_fork_in_child() -> None:
    _ROUTES.clear()
    _ROUTES_LOCK.release()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_ROUTES_LOCK.release, after_in_child=_after_fork_in_child)
