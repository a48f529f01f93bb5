"""Fan a query out to the cluster and merge the responses.

The query is first evaluated without data to find the subexpressions that nodes can compute locally. Each available
member that may match receives them in one request, and the rest of the query runs on the merged results. Up to 64
members are contacted directly. Larger clusters are split into ceil(sqrt(N)) groups, each with one relay.

A node that times out is reported as missing and skipped for a few seconds. Idle connections are closed.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

import msgspec

from manor.cantal.archive.archive import Archive
from manor.cantal.archive.rollup import GAP_MS
from manor.cantal.compression import CorruptData
from manor.cantal.fanout import node
from manor.cantal.fanout.messages import (
    ANSWER_BYTES_MAX,
    CONTENT_TYPE,
    PATH,
    DecodedResponse,
    Missing,
    NodeRequest,
    NodeResponse,
    QueryPart,
    decode_response,
    encode,
    table_of,
    unpack_response,
)
from manor.cantal.fanout.peer_client import PeerClient
from manor.cantal.fanout.split import MergedResults, NoLocalData, Part, Plan, earliest_read, may_match, merge
from manor.cantal.promql.arrays import Labels, Samples
from manor.cantal.promql.diagnostics import Annotations, QueryFailed, QueryTimeout
from manor.cantal.promql.engine import Evaluation, QueryResult, Steps
from manor.cantal.promql.syntax import BadQuery, Expression, Selector, parse, resolve_at_modifiers, to_promql
from manor.cantal.store.store import Store
from manor.config.errors import name_first
from manor.http.trust.errors import BadSeal
from manor.http.trust.keys import PurposeKeys
from manor.http.trust.requests import sign

DIRECT_MAX: Final = 64
ANSWER_WITHIN_S: Final = 3.0
SHARE_OF_TIME: Final = 0.8  # share of the remaining timeout given to members
CONNECT_WITHIN_S: Final = 1.0
LEFT_OUT_S: Final = 10.0  # how long a node is skipped after a timeout
FAIR_S: Final = 1.5  # shorter timeouts do not cause skipping, which would affect other clients
IDLE_S: Final = 60.0
NAMED_MAX: Final = 20

_log = logging.getLogger(__name__)


class Member(NamedTuple):
    """Another node of the cluster, as gossip knows it."""

    id: str
    name: str
    address: str  # IP:PORT; empty if it is not known for sure
    state: str  # alive, suspect, dead
    state_age_s: float

    @property
    def available(self) -> bool:
        return self.state in ("alive", "suspect")


@dataclass(frozen=True, slots=True)
class Identity:
    """This node."""

    id: str
    name: str
    interval_ms: int
    keep_history_s: float


@dataclass(frozen=True, slots=True)
class ClusterResult:
    """A query result and the nodes missing from it."""

    answer: QueryResult
    missing: list[Missing] = field(default_factory=list)


class Cluster:
    """Runs requests on this node and its peers."""

    def __init__(
        self,
        identity: Identity,
        store: Store,
        worker: node.Worker,
        *,
        members: Callable[[], Sequence[Member]],
        keys: Callable[[], PurposeKeys | None],
        processes: Callable[[], Any],
        archive: Archive | None = None,
    ) -> None:
        self.counts: Counter[str] = Counter()  # node requests by result
        self.handlers: dict[str, Callable[[NodeRequest], Any]] = {}  # request kinds that are served on the event loop
        self.rewrite: Callable[[Expression], Expression] = lambda expression: expression  # for recording rules
        self.identity = identity
        self._store = store
        self._archive = archive
        self._worker = worker
        self._members = members
        self._keys = keys
        self._processes = processes
        self._silent_until: dict[str, float] = {}
        self._client = PeerClient(
            requests_max=DIRECT_MAX,
            connect_within_s=CONNECT_WITHIN_S,
            idle_s=IDLE_S,
            response_bytes_max=ANSWER_BYTES_MAX,
        )

    async def close(self) -> None:
        self._client.close()

    @property
    def size(self) -> int:
        """How many nodes there are, this one included."""
        return 1 + len(self._members())

    # -- client requests -----------------------------------------------------------------------------------------------

    async def query(
        self, expression: Expression, steps: Steps, *, timeout_s: float, lookback: int | None = None
    ) -> ClusterResult:
        """Evaluate PromQL across the cluster. Raises QueryFailed, QueryTimeout or BadQuery."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        expression = self.rewrite(expression)
        members, notes = self._asked(lambda name: may_match(expression, name))
        expression = resolve_at_modifiers(expression, steps.start, steps.end)
        since = earliest_read(expression, steps.start)
        reads_archive = self._archive is not None and since < self._archive.horizon
        if reads_archive:
            notes.warnings |= dict.fromkeys(self._former_members(expression, since, steps.end))
        if not members:
            answer = await self._worker.run(
                lambda check: node.evaluate(
                    self._store, expression, steps,
                    lookback=lookback, subquery_step=self.identity.interval_ms, check=check, archive=self._archive,
                ),
                deadline,
                inline=not reads_archive and node.is_cheap(self._store, expression, steps, lookback),
            )  # fmt: skip
            _add_notes(answer.notes, (), notes)
            return ClusterResult(answer)
        question = NodeRequest(kind="steps", lookback=lookback, subquery_step=self.identity.interval_ms)
        if self._archive is not None and since < self._archive.horizon - GAP_MS:
            question = msgspec.structs.replace(question, needs_archive=True)
        if isinstance(expression, Selector) and expression.range_ms is not None:
            return await self._raw(expression, steps, question, members, notes, deadline)
        plan = Plan()
        Evaluation(NoLocalData(), steps, subquery_step_ms=self.identity.interval_ms, known=plan.known).answer(
            expression
        )
        parts = list(plan.parts)
        asked = tuple(QueryPart(to_promql(part.expression), part.start, part.end, part.step) for part in parts)
        answers, missing = await self._gather(msgspec.structs.replace(question, parts=asked), members, deadline)

        def finish(check: Callable[[], None]) -> QueryResult:
            merged = {
                part: merge(part, [answer.vectors[place] for answer in answers]) for place, part in enumerate(parts)
            }
            evaluation = Evaluation(
                NoLocalData(), steps,
                subquery_step_ms=self.identity.interval_ms, known=MergedResults(merged).known, check=check,
            )  # fmt: skip
            return evaluation.answer(expression)

        answer = await self._worker.run(finish, deadline)
        _add_notes(answer.notes, answers, notes)
        return ClusterResult(answer, missing)

    def _former_members(self, expression: Expression, start: int, end: int) -> list[str]:
        """Warn of nodes that have a part of this period, but have been gone for too long to count as missing."""
        assert self._archive is not None
        keep_s = self.identity.keep_history_s
        current = {member.name for member in self._members() if member.available or member.state_age_s < keep_s}
        gone = sorted(self._archive.peers_between(start, end) - current)
        names = [name for name in gone if may_match(expression, name)]
        return [f"{name} is down or was removed, so its part of this period is missing" for name in names[:NAMED_MAX]]

    async def _raw(
        self,
        selector: Selector,
        steps: Steps,
        question: NodeRequest,
        members: Sequence[Member],
        notes: Annotations,
        deadline: float,
    ) -> ClusterResult:
        part = QueryPart(to_promql(selector), steps.start, steps.start, 1)
        question = msgspec.structs.replace(question, kind="samples", parts=(part,))
        answers, missing = await self._gather(question, members, deadline)
        labels: list[Labels] = []
        blocks: list[Samples] = []
        for series, samples in (found for answer in answers for found in answer.samples):
            labels += series
            blocks.append(samples)
        _add_notes(notes, answers, notes)
        return ClusterResult(QueryResult((labels, blocks), notes), missing)

    async def collect(
        self, question: NodeRequest, allowed: Callable[[str], bool], timeout_s: float
    ) -> tuple[list[Any], list[Missing]]:
        """Return each node's `data` for a non-PromQL request, this node's first. Raises QueryFailed."""
        members, _ = self._asked(allowed)
        answers, missing = await self._gather(question, members, asyncio.get_running_loop().time() + timeout_s)
        return [one.answer.data for one in answers], missing

    async def request(self, member: Member, request: NodeRequest) -> Any:
        """Return one member's `data` for a non-PromQL request, or None if it fails."""
        response = await self._ask(request, member, math.inf)
        return response.answer.data if isinstance(response, DecodedResponse) else None

    def _asked(self, allowed: Callable[[str], bool]) -> tuple[list[Member], Annotations]:
        """Select the members to contact. Of two with the same name, the lower id wins."""
        notes = Annotations()
        names = {self.identity.name: self.identity.id}
        found = []
        for member in sorted(self._members(), key=lambda one: one.id):
            if not allowed(member.name):
                continue
            if member.available and names.setdefault(member.name, member.id) != member.id:
                notes.warnings[f"two nodes are called {member.name}; {member.id} was not asked"] = None
                continue
            found.append(member)
        return found, notes

    # -- fan-out -------------------------------------------------------------------------------------------------------

    async def _gather(
        self, question: NodeRequest, members: Sequence[Member], deadline: float
    ) -> tuple[list[DecodedResponse], list[Missing]]:
        """Return all responses, this node's first. Raises QueryFailed if the query itself is at fault."""
        now = asyncio.get_running_loop().time()
        missing = [
            Missing(one.id, one.name, one.state, f"{one.state} for {one.state_age_s:.0f} s")
            for one in members
            if not one.available and one.state_age_s < self.identity.keep_history_s
        ]
        silent = [one for one in members if one.available and self._silent_until.get(one.id, 0) > now]
        missing += [Missing(one.id, one.name, one.state, "did not answer a moment ago") for one in silent]
        unmet = [one for one in members if one.available and not one.address]
        missing += [Missing(one.id, one.name, one.state, "has not answered this node yet") for one in unmet]
        asked = [one for one in members if one.available and one not in silent and one.address]
        groups = [[one] for one in asked]
        if len(asked) > DIRECT_MAX:
            count = math.ceil(math.sqrt(len(asked)))
            groups = [asked[i::count] for i in range(count)]
        own, results = await asyncio.gather(
            self._own_answer(question, deadline),
            asyncio.gather(*(self._ask_group(question, group, deadline) for group in groups)),
        )
        try:
            answers = [await asyncio.to_thread(unpack_response, own, question)]
        except CorruptData as error:
            raise QueryFailed("the query has too many values at once; select fewer series or steps") from error
        for found, lost in results:
            missing += lost
            answers += [found] if found is not None else []
        for one in answers:
            if one.answer.error is not None:
                raise _ERRORS.get(one.answer.error[0], QueryFailed)(one.answer.error[1])
            missing += one.answer.missing
        return answers, missing

    async def _own_answer(self, question: NodeRequest, deadline: float) -> NodeResponse:
        if question.kind in self.handlers:
            return NodeResponse(data=self.handlers[question.kind](question))
        return await self._worker.run(
            lambda check: node.execute_request(self._store, question, self._processes, check, self._archive), deadline
        )

    async def _ask_group(
        self, question: NodeRequest, group: list[Member], deadline: float
    ) -> tuple[DecodedResponse | None, list[Missing]]:
        """Query a group through a random relay, retrying once with another."""
        group = random.sample(group, len(group))
        lost: list[Missing] = []
        for _ in range(2 if len(group) > 1 else 1):
            first, *rest = group
            relayed = msgspec.structs.replace(question, relay=tuple(one.id for one in rest))
            answer = await self._ask(relayed, first, deadline)
            if isinstance(answer, DecodedResponse):
                return answer, lost
            lost.append(answer)
            group = rest
        return None, [*lost, *(Missing(one.id, one.name, one.state, "its relay did not answer") for one in group)]

    async def _ask(self, question: NodeRequest, member: Member, deadline: float) -> DecodedResponse | Missing:
        loop = asyncio.get_running_loop()
        seconds = min(ANSWER_WITHIN_S, (deadline - loop.time()) * SHARE_OF_TIME)
        body = encode(
            msgspec.structs.replace(
                question, now=int(time.time() * 1000), time_left=int(seconds * 1000 * SHARE_OF_TIME)
            )
        )
        headers, nonce, keys = {"Content-Type": CONTENT_TYPE}, b"", self._keys()
        if keys is not None:
            headers["Authorization"] = sign(
                keys, method="POST", path=PATH, body=body, node_id=self.identity.id, to=member.id, now=time.time()
            )
            nonce = bytes.fromhex(headers["Authorization"].split(":")[1])
        reason, result = "", "failed"
        try:
            async with asyncio.timeout(seconds):
                status, content = await self._client.post(member.address, PATH, headers, body)
            if status != 200:
                raise CorruptData(f"status {status}: {content[:200].decode(errors='replace')}")
            plain = content if keys is None else keys.open(nonce, content)
            answer = await asyncio.to_thread(lambda: unpack_response(decode_response(plain), question))
            if answer.answer.error is not None and answer.answer.error[0] != "execution":
                raise CorruptData(answer.answer.error[1])  # a node's timeout is not a query error
            self.counts["success"] += 1
            if question.needs_archive and not answer.answer.has_archive:
                text = f"{member.name} has only recent metrics, because its archive is off"
                warnings = (*answer.answer.warnings, text)
                return replace(answer, answer=msgspec.structs.replace(answer.answer, warnings=warnings))
            return answer
        except TimeoutError:
            reason, result = f"no answer in {seconds:.2g} s", "timeout"
            if seconds >= FAIR_S:
                self._silent_until[member.id] = loop.time() + LEFT_OUT_S
        except OSError as error:
            reason = f"unreachable: {error.strerror or type(error).__name__}"
            self._silent_until[member.id] = loop.time() + CONNECT_WITHIN_S
        except (CorruptData, BadSeal) as error:
            reason = str(error)
        self.counts[result] += 1
        _log.info("asking.missing node=%s reason=%s", member.name, reason)
        return Missing(member.id, member.name, member.state, reason)

    # -- requests from other nodes -------------------------------------------------------------------------------------

    async def answer(self, question: NodeRequest) -> NodeResponse:
        """Serve a peer's request, relaying it to the members it lists."""
        deadline = asyncio.get_running_loop().time() + min(question.time_left / 1000, ANSWER_WITHIN_S)
        question, skew = self._by_own_clock(question)
        own = await self._own_answer(msgspec.structs.replace(question, relay=()), deadline)
        own = msgspec.structs.replace(own, has_archive=self._archive is not None)
        if skew:
            text = f"the clock of {self.identity.name} differs by {skew / 1000:.1f} s"
            own = msgspec.structs.replace(own, warnings=(*own.warnings, text))
        known = {one.id: one for one in self._members()}
        behind = [known[one] for one in question.relay if one in known]
        if not behind or own.error is not None:
            return own
        plain = msgspec.structs.replace(question, relay=())
        results = await asyncio.gather(*(self._ask(plain, member, deadline) for member in behind))
        others = [result for result in results if isinstance(result, DecodedResponse)]
        missing = [result for result in results if isinstance(result, Missing)]
        return await asyncio.to_thread(lambda: _joined(question, [unpack_response(own, question), *others], missing))

    def _by_own_clock(self, question: NodeRequest) -> tuple[NodeRequest, int]:
        """Shift the requested times by the clock skew between the requester and this node.

        A request that seems no older than the requester's timeout may just have been delayed, and is not shifted.
        """
        skew, interval = int(time.time() * 1000) - question.now, self.identity.interval_ms
        delay_max = max(interval, min(question.time_left / SHARE_OF_TIME, ANSWER_WITHIN_S * 1000))
        if -interval <= skew <= delay_max or question.kind not in ("steps", "samples"):
            return question, 0
        parts = tuple(
            msgspec.structs.replace(part, start=part.start + skew, end=part.end + skew) for part in question.parts
        )
        return msgspec.structs.replace(question, parts=parts), skew


_ERRORS: Final[dict[str, type[QueryFailed] | type[BadQuery]]] = {
    "timeout": QueryTimeout,
    "execution": QueryFailed,
    "bad_data": BadQuery,
}


def _joined(question: NodeRequest, found: Sequence[DecodedResponse], missing: Sequence[Missing]) -> NodeResponse:
    """Merge a relay group's responses into one."""
    answers = [one.answer for one in found]
    error = next((answer.error for answer in answers if answer.error is not None), None)
    parts: list[tuple[Any, ...]] = []
    if error is None and question.kind == "steps":
        for place, asked in enumerate(question.parts):
            part = Part(parse(asked.text), asked.start, asked.end, asked.step)
            merged = merge(part, [one.vectors[place] for one in found])
            parts.append((table_of(merged),))
    elif question.kind == "samples":
        parts = [tuple(table for answer in answers for part in answer.parts for table in part)]
    data: Any = None
    if question.kind in ("series", "targets"):
        data = [labels for answer in answers for labels in answer.data or []]
    elif question.kind == "metadata":
        data = {name: meaning for answer in answers for name, meaning in (answer.data or {}).items()}
    return NodeResponse(
        parts=tuple(parts),
        data=data,
        error=error,
        has_archive=answers[0].has_archive,  # the relay's; it has added warnings for the others
        missing=(*missing, *(one for answer in answers for one in answer.missing)),
        warnings=tuple(dict.fromkeys(text for answer in answers for text in answer.warnings)),
        infos=tuple(dict.fromkeys(text for answer in answers for text in answer.infos)),
    )


def _add_notes(into: Annotations, answers: Sequence[DecodedResponse], notes: Annotations) -> None:
    into.warnings |= notes.warnings
    for one in answers:
        into.warnings |= dict.fromkeys(one.answer.warnings)
        into.infos |= dict.fromkeys(one.answer.infos)


def missing_nodes_warning(missing: Sequence[Missing], members: int) -> str:
    """The warning: `missing 2 of 5 nodes: beta (dead for 40 s), gamma (no answer in 3 s)`."""
    named = name_first([f"{one.name} ({one.reason})" for one in missing], NAMED_MAX)
    return f"missing {len(missing)} of {members} nodes: {named}"
