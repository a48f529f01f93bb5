"""What a node knows: itself, the cluster, schedules, and why things are decided as they are."""

from __future__ import annotations

import asyncio
import time
from typing import Any, Final

import msgspec

from manor import VERSION
from manor.http.errors import HttpProblem
from manor.http.message import Request, Response
from manor.verwalter.election.leader_election import Electing
from manor.verwalter.election.node import Node
from manor.verwalter.render.deployer import Deployer, variables_of_node
from manor.verwalter.schedule import Envelope, encode, patch_between
from manor.verwalter.scheduler import explain as insight
from manor.verwalter.scheduler.engines import SchedulerFailed, SchedulerLoadFailed
from manor.verwalter.scheduler.input import nodes_document, partition
from manor.verwalter.scheduler.rounds import Rounds
from manor.verwalter.storage import Storage

DOWNLOADS_MAX: Final = 16  # of schedules at a time; others are sent to those who have it
HOLDERS_NAMED: Final = 8


class Looking:
    def __init__(self, node: Node, rounds: Rounds, deployer: Deployer, storage: Storage) -> None:
        self._node, self._rounds, self._deployer, self._storage = node, rounds, deployer, storage
        self._downloads = 0

    def status(self, _request: Request) -> dict[str, Any]:
        node, deployer, transport = self._node, self._deployer, self._node.transport
        identity = node.identity
        return {
            "version": VERSION,
            "id": identity.id,
            "name": identity.name,
            "hostname": identity.hostname,
            "cluster": identity.cluster,
            "leader": self._leader(),
            "state": type(node.election.state).__name__,
            "epoch": node.election.epoch,
            "partition": partition(node),
            "schedule_id": None if transport.stable is None else transport.stable.hash,
            "schedule_status": transport.schedule_status,
            "roles": deployer.number_of_roles,
            "failed_roles": list(deployer.failed),
            "orphaned_roles": list(deployer.orphaned),
            "silent_members": node.membership.silent_long(node.outside.now(), node.outside.wall_ms()),
            "scheduler": self._scheduler(),
            "errors": node.errors.document(),
        }

    def _leader(self) -> dict[str, Any] | None:
        node, id = self._node, self._node.election.leader
        if id is None:
            return None
        this, member = node.identity, node.membership.members.get(id)
        name, hostname = (this.name, this.hostname) if id == this.id else (id, id)
        if member is not None:
            name, hostname = member.name, member.hostname
        return {"id": id, "name": name, "hostname": hostname, "address": node.api_address(id)}

    def _scheduler(self) -> dict[str, Any]:
        rounds, runner = self._rounds, self._rounds.runner
        loaded = runner.loaded if runner is not None else None
        times = rounds.leadership.times if rounds.leadership is not None else None
        return {
            "engine": None if loaded is None else loaded.engine,
            "directory": None if runner is None else runner.sources.directory,
            "hash": None if runner is None else runner.hash,
            "last_ms": round(rounds.last_ms, 3),
            "rounds": rounds.rounds_run,
            "failures_in_row": 0 if times is None else times.failures_in_row,
            "warnings": [] if loaded is None else list(loaded.warnings),
            "shadows": {
                name: {"ok": one.error is None, "error": one.error, "last_ms": one.last_ms}
                for name, one in sorted(rounds.shadows.items())
            },
        }

    def election(self, _request: Request) -> dict[str, Any]:
        machine, view, now = self._node.election, self._node.view(), time.monotonic()
        state = machine.state
        return {
            "state": type(state).__name__,
            "epoch": machine.epoch,
            "leader": machine.leader,
            "votes": len(state.votes) if isinstance(state, Electing) else None,
            "needed": view.needed,
            "counted": 1 + len(view.counted),
            "fresh": view.fresh,
            "may_stand": machine.may_stand(now, view),
            "counts": dict(sorted(machine.counts.items())),
            "packets_dropped": dict(self._node.bad_packets),
            "events": [
                {
                    "at": int(time.time() * 1000 + 1000 * (change.at - now)),
                    "from": change.before,
                    "to": change.after,
                    "epoch": change.epoch,
                    "reason": change.reason,
                }
                for change in machine.changes
            ],
        }

    def nodes(self, _request: Request) -> dict[str, Any]:
        """As in the scheduler's input, with the modes that operators gave them."""
        schedule = self._node.transport.last_known
        state = (schedule.data.get("state") or {}) if schedule is not None else {}
        modes = ((state.get("_cluster") or {}) if isinstance(state, dict) else {}).get("modes") or {}
        found = nodes_document(self._node, self._rounds.reports)
        for host, one in found.items():
            mode = modes.get(host) or {}
            one["mode"] = {
                "mode": mode.get("mode", "active"),
                "until": mode.get("until_ts"),
                "drained": mode.get("drained", False),
            }
            report = one["report"] or {}
            one["errors"] = report.get("errors", {})
            one["instances"] = len(report.get("instances") or {})
        return found

    def roles(self, _request: Request) -> dict[str, Any]:
        """Per role: where it is, in which versions, and what is wrong."""
        schedule = self._known_schedule()
        nodes, reports = schedule.data.get("nodes") or {}, nodes_document(self._node, self._rounds.reports)
        found, counted = {}, insight.counted(schedule.data, reports)
        for name in sorted({*(schedule.data.get("roles") or {}), *self._deployer.orphaned}):
            part = (schedule.data.get("roles") or {}).get(name) or {}
            here = [host for host, node in sorted(nodes.items()) if name in (node.get("roles") or {})]
            deployed = {host: ((one["report"] or {}).get("roles") or {}).get(name) for host, one in reports.items()}
            found[name] = {
                "nodes": here,
                "sandbox": part.get("sandbox"),
                "version": part.get("version"),
                "versions": part.get("versions") or [],
                **counted.get(name, {"wanted": 0, "ready": 0}),
                "title": (part.get("info") or {}).get("title"),
                "failed_versions": part.get("failed_versions") or {},
                "bad_versions": part.get("bad_versions") or {},
                "failed": {host: one["error"] for host, one in deployed.items() if one is not None and not one["ok"]},
                "orphaned": [
                    h for h, one in reports.items() if name in ((one["report"] or {}).get("orphaned_roles") or [])
                ],
                "unplaced": part.get("unplaced") or {},
                "update": part.get("update"),
            }
        return found

    def variables(self, _request: Request) -> dict[str, Any]:
        """Role -> its variables on this node."""
        schedule, identity = self._known_schedule(), self._node.identity
        own = {"node": identity.hostname, "cluster": identity.cluster, "timestamp": schedule.timestamp}
        roles = variables_of_node(schedule.data, identity.hostname)
        return {role: {**variables, **own, "role": role} for role, variables in roles.items()}

    # Schedules.

    async def download(self, request: Request) -> Response:
        """In a large cluster all followers come at once: those for whom there is no place are told who else has it."""
        if self._downloads >= DOWNLOADS_MAX:
            node, wanted = self._node, request.query.get("hash")
            having = [
                id for id, said in node.heard.items() if said.schedule is not None and said.schedule.hash == wanted
            ]
            holders = " ".join(filter(None, map(node.api_address, having[:HOLDERS_NAMED])))
            raise HttpProblem(503, f"{DOWNLOADS_MAX} others are served already", headers={"Manor-Holders": holders})
        self._downloads += 1
        try:
            return await asyncio.to_thread(self.schedule, request)
        finally:
            self._downloads -= 1

    def schedule(self, request: Request) -> Response:
        """The last known one, or another one that is still at hand; as a patch for who has an older one."""
        transport, wanted = self._node.transport, request.query.get("hash")
        envelope = self._known_schedule() if wanted is None else transport.shelf.get(wanted)
        if envelope is None and wanted is not None:
            envelope = self._storage.kept_schedule(wanted)
        if envelope is None:
            raise HttpProblem(404, "no such schedule here")
        headers = {"ETag": f'"{envelope.hash}-{envelope.timestamp}"'}
        base = transport.shelf.get(request.query.get("from", ""))
        if base is not None:
            document = msgspec.to_builtins(envelope)
            document["patch"] = patch_between(base.data, document.pop("data"))
            return Response(data=document, headers=headers)
        return Response(body=encode(envelope), content_type="application/json", headers=headers)

    def schedules(self, _request: Request) -> list[dict[str, Any]]:
        return [{"hash": hash, "timestamp": timestamp} for hash, timestamp in self._storage.kept()]

    def diff(self, request: Request) -> dict[str, Any]:
        old, new = (self._find(request.query.get(key, default)) for key, default in (("from", "prev"), ("to", "now")))
        return insight.difference(old, new)

    def _find(self, name: str) -> dict[str, Any]:
        """The data of `now`, `prev`, `shadow:NAME`, or of the newest one whose hash begins so."""
        if name == "now":
            return self._known_schedule().data
        if name.startswith("shadow:"):
            shadow = self._rounds.shadows.get(name.removeprefix("shadow:"))
            if shadow is None or shadow.schedule is None:
                raise HttpProblem(404, f"no result of `{name}` yet")
            return shadow.schedule
        kept = self._storage.kept()
        if name == "prev" and len(kept) > 1:
            name = kept[1][0]
        found = self._storage.kept_schedule(name) if name != "prev" else None
        if found is None:
            raise HttpProblem(404, f"no schedule `{name}` is kept here")
        return found.data

    def _known_schedule(self) -> Envelope:
        found = self._node.transport.stable or self._node.transport.last_known
        if found is None:
            raise HttpProblem(404, "no schedule is known here yet")
        return found

    # Decisions.

    def history(self, request: Request) -> list[dict[str, Any]]:
        return self._rounds.history.summaries(int(request.query.get("last", "200")))

    def round(self, request: Request) -> dict[str, Any]:
        found = self._rounds.history.read(request.parameters["id"])
        if found is None:
            raise HttpProblem(404, "no such round is kept here")
        return found.document()

    async def replay(self, request: Request) -> dict[str, Any]:
        """The stored input through today's scheduler."""
        found, runner = self._rounds.history.read(request.parameters["id"]), self._rounds.runner
        if found is None or runner is None:
            raise HttpProblem(404, "no such round is kept here" if found is None else "no scheduler is loaded here")
        return await insight.replay(found, runner.run_later)

    async def plan(self, _request: Request) -> dict[str, Any]:
        """What the next round would change."""
        last, runner = self._rounds.history.last, self._rounds.runner
        if last is None or runner is None:
            raise HttpProblem(404, "no round has run yet")
        try:
            result = await runner.run_later(last.input)
        except (SchedulerFailed, SchedulerLoadFailed) as error:
            raise HttpProblem(500, str(error), code="scheduler") from error
        return insight.planned(last, result, self._known_schedule().data)

    async def explain(self, request: Request) -> dict[str, Any]:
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
        nodes = nodes_document(self._node, self._rounds.reports)
        return insight.explanation(role, data, nodes, result)

    def shadow(self, request: Request) -> dict[str, Any]:
        shadow = self._rounds.shadows.get(request.parameters["name"])
        if shadow is None:
            raise HttpProblem(404, f"no such shadow; there are {', '.join(self._rounds.shadows) or 'none'}")
        found = {"schedule": shadow.schedule, "error": shadow.error, "last_ms": shadow.last_ms}
        if shadow.schedule is not None:
            found["difference"] = insight.difference(self._known_schedule().data, shadow.schedule)
        return found
