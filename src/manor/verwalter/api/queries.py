"""Read-only handlers: status, nodes, roles, instances, schedules, and explanations of the scheduler's decisions."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from typing import Any, Final

import msgspec

from manor import VERSION
from manor.config.errors import ConfigError
from manor.http.errors import HttpProblem
from manor.http.formats import Format
from manor.http.message import Request, Response
from manor.lithos.process_config import DefaultSandbox
from manor.model import responses
from manor.model.schedule import Envelope, as_patch, encode, texts
from manor.model.schedule_parts import Schedule
from manor.model.views.listings import describe_nodes, describe_roles, list_instances
from manor.verwalter.api.history import parse_count
from manor.verwalter.api.response_cache import CompressedResponses
from manor.verwalter.decoded_schedule import decode_schedule
from manor.verwalter.default_sandbox import describe_default_sandbox
from manor.verwalter.election.leader_election import Electing
from manor.verwalter.election.node import Node
from manor.verwalter.render.deployer import Deployer
from manor.verwalter.scheduler import explain
from manor.verwalter.scheduler.engines import SchedulerFailed, SchedulerLoadFailed
from manor.verwalter.scheduler.history import Round
from manor.verwalter.scheduler.input import describe_partition, list_members
from manor.verwalter.scheduler.rounds import Rounds
from manor.verwalter.storage import Storage

# This limits the concurrent schedule downloads that are not served from the cache.
DOWNLOADS_MAX: Final = 16
HOLDERS_NAMED: Final = 8


class QueryHandlers:
    def __init__(self, node: Node, rounds: Rounds, deployer: Deployer, storage: Storage) -> None:
        self._node, self._rounds, self._deployer, self._storage = node, rounds, deployer, storage
        self._downloads = 0
        self._responses = CompressedResponses()

    def status(self, _request: Request | None = None) -> responses.Status:
        node, deployer, transport = self._node, self._deployer, self._node.transport
        identity = node.identity
        return responses.Status(
            version=VERSION,
            id=identity.id,
            name=identity.name,
            hostname=identity.hostname,
            cluster=identity.cluster,
            leader=self._leader(),
            state=type(node.election.state).__name__,
            epoch=node.election.epoch,
            partition=msgspec.convert(describe_partition(node), responses.Partition, from_attributes=True),
            schedule_id=None if transport.stable is None else transport.stable.hash,
            schedule_status=transport.schedule_status,
            roles=deployer.number_of_roles,
            failed_roles=list(deployer.failed),
            orphaned_roles=list(deployer.orphaned),
            silent_members=node.membership.silent_long(node.outside.now(), node.outside.wall_ms()),
            forgotten_nodes=node.forgotten_nodes(),
            scheduler=self._scheduler(),
            errors=node.errors.document(),
        )

    def hostname_of(self, id: str) -> str:
        return self._names(id)[1]

    def _names(self, id: str) -> tuple[str, str]:
        """Return a node's name and host name; of an unknown node, its id."""
        known = self._node.identity if id == self._node.identity.id else self._node.membership.members.get(id)
        return (id, id) if known is None else (known.name, known.hostname)

    def _leader(self) -> responses.Leader | None:
        id = self._node.election.leader
        if id is None:
            return None
        name, hostname = self._names(id)
        return responses.Leader(id=id, name=name, hostname=hostname, address=self._node.api_address(id))

    def _scheduler(self) -> responses.SchedulerStatus:
        rounds, runner = self._rounds, self._rounds.runner
        loaded = runner.loaded if runner is not None else None
        return responses.SchedulerStatus(
            engine=None if loaded is None else loaded.engine,
            directory=None if runner is None else runner.sources.directory,
            hash=None if runner is None else runner.hash,
            last_ms=round(rounds.last_ms, 3),
            rounds=rounds.rounds_run,
            failures_in_row=0 if rounds.leadership is None else rounds.leadership.times.failures_in_row,
            warnings=[] if loaded is None else list(loaded.warnings),
            shadows={
                name: responses.ShadowStatus(ok=shadow.error is None, error=shadow.error, last_ms=shadow.last_ms)
                for name, shadow in sorted(rounds.shadows.items())
            },
        )

    def election(self, _request: Request) -> responses.Election:
        machine, view, now = self._node.election, self._node.view(), time.monotonic()
        state = machine.state
        return responses.Election(
            state=type(state).__name__,
            epoch=machine.epoch,
            leader=machine.leader,
            votes=len(state.votes) if isinstance(state, Electing) else None,
            needed=view.needed,
            counted=1 + len(view.counted),
            fresh=view.fresh,
            may_stand=machine.may_stand(now, view),
            counts=dict(sorted(machine.counts.items())),
            packets_dropped=dict(self._node.bad_packets),
            events=[
                responses.ElectionEvent(
                    at=int(time.time() * 1000 + 1000 * (change.at - now)),
                    from_=change.before,
                    to=change.after,
                    epoch=change.epoch,
                    reason=change.reason,
                )
                for change in machine.changes
            ],
        )

    def nodes(self, _request: Request | None = None) -> dict[str, responses.NodeInfo]:
        if _request is None or _request.query.get("brief") != "1":
            return self._nodes()
        return self._nodes(without=("sandboxes", "instances", "roles", "jobs", "layers"))

    def _nodes(self, without: Collection[str] = ()) -> dict[str, responses.NodeInfo]:
        return describe_nodes(list_members(self._node, self._rounds.reports), self.schedule_or_empty(), without)

    def placement(self, _request: Request) -> dict[str, responses.NodeOffer]:
        from manor.model.declaration import read_declaration
        from manor.model.rules.nodes import resolve_nodes

        runner = self._rounds.runner
        if runner is None or "roles.yaml" not in runner.sources.files:
            raise HttpProblem(404, "the active scheduler has no roles.yaml")
        try:
            declaration = read_declaration(runner.sources.files["roles.yaml"], "roles.yaml")
        except ConfigError as error:
            raise HttpProblem(404, "the active scheduler has a roles.yaml of its own format") from error
        nodes = resolve_nodes(declaration, list_members(self._node, self._rounds.reports), {}, 0)
        return {
            host: responses.NodeOffer(
                reported=node.reported, labels=node.labels, capacity=dict(node.capacity), is_dead=node.state == "dead"
            )
            for host, node in nodes.items()
        }

    def roles(self, _request: Request) -> dict[str, responses.RoleInfo]:
        schedule = decode_schedule(self._known_schedule())
        nodes = self._nodes(without=["sandboxes"])
        return describe_roles(schedule, nodes, list_instances(schedule, nodes), self._deployer.orphaned)

    async def instances(self) -> list[responses.InstanceInfo]:
        return list_instances(self.schedule_or_empty(), self._nodes(without=["sandboxes"]))

    def schedule_or_empty(self) -> Schedule:
        return decode_schedule(self._node.transport.stable or self._node.transport.last_known)

    def default_sandbox(self, _request: Request) -> DefaultSandbox:
        try:
            return describe_default_sandbox(self._node.settings)
        except (ConfigError, OSError) as error:
            raise HttpProblem(500, f"cannot read lithos' configuration: {error}") from error

    def variables(self, _request: Request) -> dict[str, Any]:
        """Return the variables that each role's templates get on this node."""
        return self._deployer.template_variables(self._known_schedule())

    # Schedules.

    async def download(self, request: Request) -> Response:
        """Serve a schedule. Uncached requests over the limit are referred to peers that have it."""
        shelf = self._node.transport.shelf
        envelope = shelf.get(request.query["hash"]) if "hash" in request.query else self._known_schedule()
        if (
            envelope
            and request.format is Format.JSON
            and "gzip" in request.headers.get("Accept-Encoding", "").split(", ")
        ):
            base = shelf.get(request.query.get("from", ""))
            return await self._responses.get((envelope.stamp, base and base.hash), lambda: self.schedule(request))
        if self._downloads >= DOWNLOADS_MAX:
            node, wanted = self._node, request.query.get("hash")
            holder_ids = [
                id
                for id, packet in node.heard.items()
                if packet.schedule is not None and packet.schedule.hash == wanted
            ]
            holders = " ".join(filter(None, map(node.api_address, holder_ids[:HOLDERS_NAMED])))
            raise HttpProblem(
                503, f"{DOWNLOADS_MAX} downloads are already in progress", headers={"Manor-Holders": holders}
            )
        self._downloads += 1
        try:
            return await asyncio.to_thread(self.schedule, request)
        finally:
            self._downloads -= 1

    def schedule(self, request: Request) -> Response:
        """Return the current schedule or the one with `hash`; as a patch if the client has the one in `from`."""
        transport, wanted = self._node.transport, request.query.get("hash")
        envelope = self._known_schedule() if wanted is None else transport.shelf.get(wanted)
        if envelope is None and wanted is not None:
            envelope = self._storage.kept_schedule(wanted)
        if envelope is None:
            raise HttpProblem(404, "no such schedule here")
        headers = {"ETag": f'"{envelope.hash}-{envelope.timestamp}"'}
        base = transport.shelf.get(request.query.get("from", ""))
        if base is not None:
            return Response(data=as_patch(envelope, base), headers=headers)
        return Response(body=encode(envelope), content_type="application/json", headers=headers)

    def schedules(self, _request: Request) -> list[responses.StoredSchedule]:
        return [responses.StoredSchedule(hash=hash, timestamp=timestamp) for hash, timestamp in self._storage.kept()]

    def diff(self, request: Request) -> responses.Diff:
        old = self._schedule_named(request.query.get("from", "prev"))
        new = self._schedule_named(request.query.get("to", "now"))
        return msgspec.convert(explain.difference(old, new), responses.Diff)

    def _schedule_named(self, name: str) -> dict[str, Any]:
        """Return the schedule `now`, the one before (`prev`), a shadow scheduler's (`shadow:NAME`), or one by hash."""
        if name == "now":
            return self._known_schedule().data
        if name.startswith("shadow:"):
            shadow = self._rounds.shadows.get(name.removeprefix("shadow:"))
            if shadow is None or shadow.schedule is None:
                raise HttpProblem(404, f"no result of `{name}` yet")
            return shadow.schedule
        if name == "prev":
            older = [hash for hash, _ in self._storage.kept()[1:]]
            found = self._storage.kept_schedule(older[0]) if older else None
        else:
            found = self._storage.kept_schedule(name)
        if found is None:
            raise HttpProblem(404, f"no schedule `{name}` is stored here")
        return found.data

    def _known_schedule(self) -> Envelope:
        found = self._node.transport.stable or self._node.transport.last_known
        if found is None:
            raise HttpProblem(404, "no schedule is known here yet")
        return found

    # Decisions.

    def history(self, request: Request) -> list[responses.RoundSummary]:
        summaries = self._rounds.history.summaries(parse_count(request.query))
        return [
            msgspec.convert({**summary, "changes": texts(summary["changes"])}, responses.RoundSummary)
            for summary in summaries
        ]

    def round(self, request: Request) -> Round:
        found = self._rounds.history.read(request.parameters["id"])
        if found is None:
            raise HttpProblem(404, "this round is not stored, or no longer")
        return found

    async def replay(self, request: Request) -> responses.Replay:
        """Run a stored input through the current scheduler."""
        found, runner = self._rounds.history.read(request.parameters["id"]), self._rounds.runner
        if found is None or runner is None:
            raise HttpProblem(
                404, "this round is not stored, or no longer" if found is None else "no scheduler is loaded here"
            )
        return msgspec.convert(await explain.replay(found, runner.run_later), responses.Replay)

    async def plan(self, _request: Request) -> responses.Diff:
        """Return what the next round would change."""
        last, runner = self._rounds.history.last, self._rounds.runner
        if last is None or runner is None:
            raise HttpProblem(404, "no round has run yet")
        try:
            result = await runner.run_later(last.input)
        except (SchedulerFailed, SchedulerLoadFailed) as error:
            raise HttpProblem(500, str(error), code="scheduler") from error
        return msgspec.convert(explain.planned(last, result, self._known_schedule().data), responses.Diff)

    async def explain(self, request: Request) -> responses.Explanation:
        last, runner, role = self._rounds.history.last, self._rounds.runner, request.parameters["role"]
        if last is None or runner is None:
            raise HttpProblem(404, "no round has run yet")
        data = self._known_schedule().data
        if role not in (data.get("roles") or {}):
            raise HttpProblem(404, f"no such role `{role}`; there are {', '.join(sorted(data.get('roles') or {}))}")
        try:
            result = await runner.run_later(last.input, explain=True)
        except (SchedulerFailed, SchedulerLoadFailed) as error:
            raise HttpProblem(500, str(error), code="scheduler") from error
        nodes = list_members(self._node, self._rounds.reports)
        return msgspec.convert(explain.explanation(role, data, nodes, result), responses.Explanation)

    def shadow(self, request: Request) -> responses.ShadowResult:
        shadow = self._rounds.shadows.get(request.parameters["name"])
        if shadow is None:
            raise HttpProblem(404, f"no such shadow; there are {', '.join(self._rounds.shadows) or 'none'}")
        found = {"schedule": shadow.schedule, "error": shadow.error, "last_ms": shadow.last_ms}
        if shadow.schedule is not None:
            found["difference"] = explain.difference(self._known_schedule().data, shadow.schedule)
        return msgspec.convert(found, responses.ShadowResult)
