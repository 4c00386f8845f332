"""Finds the primary.

While a call waits for a primary, or for the answer of a silent one, a task for each node asks that node. Calls go
only to a node that says itself that it is the primary, and the highest term wins. If the primary is out of reach, a
node that can forward the question becomes the *relay*, and forwards the calls.

The primary also names the other *members*. Their addresses may be out of reach for the client, or lead to other nodes
there. So members are asked after the endpoints, count only with the client's cluster and timeline, and cause no errors.
"""

import contextlib
import functools
import math
import random
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import grpc

from ._errors import Error, NeverRetry, NotExecuted, from_status
from ._node import FIND_PRIMARY, Node, parse_endpoint
from ._shell import Canceled, Metadata, NotSent, Shell, Signal
from ._tls import Tls
from .generated.mainstay.v1 import kv_pb2 as kv

CLUSTER_HEADER = "mainstay-cluster"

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
_MEMBERS_MAX = 32
# Time after which a client that makes calls asks its primary for the members again.
_REFRESH_INTERVAL = 30.0
_FORWARD = (("mainstay-forward", "1"),)
# With these errors, a node is still the primary.
_BUSY = {"OVERLOADED", "QUOTA_EXCEEDED", "DISK_FULL"}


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
    asked_at: float = -math.inf
    problem: Error | None = None
    """Why the node is not the primary, if that is known."""

    @property
    def is_reached(self) -> bool:
        """Whether a node of the client's cluster has answered the last question."""
        return self.asked_at > -math.inf and (self.problem is None or self.problem.code == "NOT_PRIMARY")


class Route:
    """The nodes and the primary, as far as a client knows them. All methods are safe in threads."""

    def __init__(self, shell: Shell, endpoints: list[str], tls: Tls | None, token: str | None) -> None:
        self.is_closed = False
        self._shell = shell
        self._tls = tls
        self._login: Metadata = (("authorization", f"Bearer {token}"),) if token else ()
        self._changed = Signal(shell)
        # Only the tasks that ask take this, to apply one answer at a time.
        self._learning = threading.Lock()
        self._given = {endpoint: _Known(Node(shell, endpoint, tls)) for endpoint in endpoints}
        self._named: dict[str, _Known] = {}
        self._members: dict[str, _Known] = {}
        self._refreshed_at = time.monotonic()
        # The cluster and the timeline that the client is bound to, and their header.
        self._cluster = self._timeline = self._header = ""
        self._term = (0, 0)
        self._primary: Primary | None = None
        self._ask_until = self._tried_direct = -math.inf

    def inherit(self, other: "Route") -> None:
        """Binds this new route to the cluster of another one."""
        self._cluster, self._timeline, self._header = other._cluster, other._timeline, other._header
        self._term = other._term
        self._set_members([*other._named, *other._members])

    async def primary(self, deadline: float, is_canceled: Callable[[], bool]) -> Primary:
        """Returns the primary. Waits for one until the deadline, unless waiting cannot help."""
        begun = time.monotonic()
        while (primary := self._primary) is None or self.is_closed:
            if self.is_closed or is_canceled():
                raise NeverRetry("the client is closed", "CLOSED")
            if self._is_misconfigured(begun) or (left := deadline - time.monotonic()) <= 0:
                raise self._no_primary()
            self._ask_all()
            await self._changed.wait(
                lambda: self._primary or self.is_closed or self._is_misconfigured(begun), min(left, SILENCE)
            )
        if primary.is_relay and begun - self._tried_direct >= _DIRECT_INTERVAL:
            self._tried_direct = begun
            self.look_for_successor()
        if begun - self._refreshed_at >= _REFRESH_INTERVAL:
            self._refreshed_at = begun
            with contextlib.suppress(NeverRetry):
                self._start_asking(known for known in self._all() if known.node is primary.node)
        return primary

    def look_for_successor(self) -> None:
        """Asks the nodes for a moment, although there is a primary."""
        with contextlib.suppress(NeverRetry):
            self._ask_all()

    def is_replaced(self, primary: Primary) -> bool:
        return self._term > primary.term

    def failed(self, primary: Primary, error: Error) -> None:
        """Lets the next call look for the primary again, unless the error shows that it is still there."""
        if not isinstance(error, NeverRetry) and error.code not in _BUSY and self._primary is primary:
            self._set_primary(None)

    async def until_closed(self, timeout: float) -> None:
        await self._changed.wait(lambda: self.is_closed, timeout)

    async def close(self) -> None:
        self.is_closed = True
        self._changed.notify()
        for known in self._all():
            await known.node.close()

    def _all(self) -> list[_Known]:
        return [*self._given.values(), *self._named.values(), *self._members.values()]

    def _is_member(self, known: _Known) -> bool:
        """Whether a node is neither an endpoint, nor a primary that one has named."""
        return known.node.endpoint not in self._given and self._named.get(known.node.endpoint) is not known

    def _counted(self) -> list[_Known]:
        """Returns the nodes that decide when a call fails, and with which error."""
        return [known for known in self._all() if known.is_reached or not self._is_member(known)]

    def _set_primary(self, primary: Primary | None) -> None:
        self._primary = primary
        self._changed.notify()

    def _is_misconfigured(self, since: float) -> bool:
        """Whether each node has just shown that the client has a wrong port or wrong TLS settings."""
        problems = [known.problem if known.asked_at >= since else None for known in self._counted()]
        return all(problem and (problem.code == "TLS" or isinstance(problem, NeverRetry)) for problem in problems)

    def _no_primary(self) -> Error:
        nodes = self._counted()
        problems = [k.problem or NotExecuted(f"{k.node.endpoint} did not answer in time", "TIMEOUT") for k in nodes]
        codes = [problem.code for problem in problems]
        code = next((code for code in ("NOT_PRIMARY", "WRONG_CLUSTER", "TLS") if code in codes), "UNREACHABLE")
        return NotExecuted(f"found no primary: {'; '.join(map(str, problems))}", code)

    def _ask_all(self) -> None:
        self._ask_until = time.monotonic() + 2 * SILENCE
        self._start_asking(self._all())

    def _start_asking(self, nodes: Iterable[_Known]) -> None:
        for known in nodes:
            if not self.is_closed:
                self._shell.spawn("ask", known, functools.partial(self._keep_asking, known))

    async def _wait_for_endpoints(self) -> bool:
        """Gives the endpoints a head start over a member. Returns whether the member must still be asked."""
        begun = time.monotonic()
        primary = self._primary

        def have_failed() -> bool:
            return all(known.asked_at >= begun - SILENCE and not known.is_reached for known in self._given.values())

        await self._changed.wait(lambda: self.is_closed or have_failed(), SILENCE)
        is_found = self._primary is not None and self._primary is not primary
        return not is_found and not self.is_closed

    async def _keep_asking(self, known: _Known) -> None:
        """Asks at least once, even if another node has answered: that one may belong to an older timeline."""
        if self._is_member(known) and not known.is_reached and not await self._wait_for_endpoints():
            return
        answered_at = had_primary_at = time.monotonic()
        while True:
            await self._ask(known, forward=False)
            now, primary = time.monotonic(), self._primary
            is_replica = known.problem is not None and known.problem.code == "NOT_PRIMARY"
            answered_at = now if is_replica else answered_at
            had_primary_at = now if primary else had_primary_at
            if is_replica and now - had_primary_at >= _RELAY_AFTER:
                await self._ask(known, forward=True)
            # The pause grows while the node is of no use. It is random, so that clients do not all ask at once.
            pause = random.uniform(_PAUSE_MIN, min(2 * _PAUSE_MIN + (now - answered_at) / 20, _PAUSE_MAX))
            await self._pause(known, pause)
            if self.is_closed or time.monotonic() >= self._ask_until or known not in self._all():
                return

    async def _pause(self, known: _Known, pause: float) -> None:
        primary = self._primary
        # The primary is the last to learn of its successor.
        pause = _PAUSE_MAX if primary and primary.node is known.node else pause
        await self._changed.wait(lambda: self._primary is not primary or self.is_closed, pause)

    async def _ask(self, known: _Known, *, forward: bool) -> None:
        node, begun = known.node, time.monotonic()
        question = kv.FindPrimaryRequest(after_epoch=self._term[1])
        connection = node.connection()
        if self.is_closed:
            await node.close()
            return
        call = connection.call(FIND_PRIMARY, question, _ASK_TIMEOUT, self._login + (_FORWARD if forward else ()))
        try:
            answer = await call.receive(math.inf)
        except (Canceled, NotSent):
            return
        except grpc.RpcError as status:
            if forward or connection.is_closed:
                return
            node.disconnect()
            problem = from_status(node.endpoint, status, writes=False)
            if not self._cluster and await node.requires_tls():
                needs = "the client needs the certificate of the CA, and a certificate of its own or a token"
                problem = NotExecuted(f"{node.endpoint} requires TLS; {needs}", "TLS")
            known.problem, known.asked_at = problem, begun
            self._changed.notify()
            return
        assert answer is not None
        header = next((str(value) for name, value in await call.headers() if name == CLUSTER_HEADER), "")
        before = self._all()
        with self._learning:
            known.problem = self._bind(known, header) or self._learn(known, answer, is_relay=forward)
            known.asked_at = begun
        if not answer.is_primary and self._all() != before:
            self.look_for_successor()

    def _bind(self, known: _Known, header: str) -> Error | None:
        """Binds the client to the first cluster, and follows its newest timeline. Returns why a node is foreign."""
        node = known.node
        parts = header.split("/")
        if self._is_member(known) and parts[:2] != [self._cluster, self._timeline]:
            return NotExecuted(f"{node.endpoint} is no member of this cluster", "WRONG_CLUSTER")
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

    def _learn(self, known: _Known, answer: kv.FindPrimaryResponse, *, is_relay: bool) -> Error | None:
        """Takes the answer of a node of this client's timeline. Returns why it is not the primary."""
        node = known.node
        if not answer.is_primary:
            if self._is_member(known):
                self._set_members([*self._members, answer.primary_addr])
            else:
                self._add(answer.primary_addr)
            return NotExecuted(f"{node.endpoint} is not the primary", "NOT_PRIMARY")
        term = (self._term[0], answer.epoch)
        if term < self._term:
            verb = "reaches" if is_relay else "is"
            why = f"{verb} the primary of epoch {answer.epoch}, but this client has seen epoch {self._term[1]}"
            advice = "the data may have been rolled back to older disks, and the application needs a new client"
            return NotExecuted(f"{node.endpoint} {why}; if that lasts, {advice}", "NOT_PRIMARY")
        self._set_members([node.endpoint, *answer.member_addrs])
        current = self._primary
        if current is None or term > self._term or (current.is_relay and not is_relay):
            metadata = self._login + (((CLUSTER_HEADER, self._header),) if self._header else ())
            self._term = term
            self._set_primary(Primary(node, term, metadata + (_FORWARD if is_relay else ()), is_relay))
        return None

    def _add(self, named: str) -> None:
        endpoint = parse_endpoint(named)
        if endpoint is None or endpoint in self._given or endpoint in self._named:
            return
        if (member := self._members.get(endpoint)) and member.problem and member.problem.code == "WRONG_CLUSTER":
            return
        # A new dict, because calls read the old one without a mutex.
        newest = list(self._named.items())[1 - _NAMED_MAX :]
        self._named = dict([*newest, (endpoint, self._member_at(endpoint))])
        self._set_members(self._members)

    def _set_members(self, addresses: Iterable[str]) -> None:
        endpoints = [endpoint for endpoint in map(parse_endpoint, addresses) if endpoint]
        others = [endpoint for endpoint in endpoints if endpoint not in self._given and endpoint not in self._named]
        self._members = {endpoint: self._member_at(endpoint) for endpoint in others[:_MEMBERS_MAX]}

    def _member_at(self, endpoint: str) -> _Known:
        return self._members.get(endpoint) or _Known(Node(self._shell, endpoint, self._tls))
