"""`roles.yaml` as a scheduler: the input of a round in, a schedule out. Start reading here.

merge -> actions -> node modes -> versions -> updates -> wanted counts -> placement -> ports -> jobs -> output. Roles
are taken in the order of the file, and what goes wrong in one freezes that one only. Equal input gives byte-equal
output, and a round that decides nothing gives the schedule of the round before.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from manor.verwalter.scheduler.endpoints import instances_of
from manor.verwalter.scheduler.engines import Result, Run, Sources
from manor.verwalter.scheduler.roles import jobs, operator_actions, rollout
from manor.verwalter.scheduler.roles.autoscaling import next_step_at, scale
from manor.verwalter.scheduler.roles.declaration import Daemon, Declaration, PerNode, Pin, Scaled, read_declaration
from manor.verwalter.scheduler.roles.nodes import Node, amounts, read_nodes
from manor.verwalter.scheduler.roles.operator_actions import Refused
from manor.verwalter.scheduler.roles.output import Part, part_of
from manor.verwalter.scheduler.roles.placement import Budget, Counts, Placed, Request, Room, place, place_on
from manor.verwalter.scheduler.roles.ports import RESTS_MS, PortBook
from manor.verwalter.scheduler.roles.role import RoleRound
from manor.verwalter.scheduler.roles.state import (
    InvalidState,
    Override,
    RoleState,
    Scaling,
    Slot,
    merge_cluster,
    merge_role,
    plain,
    read_parents,
)
from manor.verwalter.scheduler.versions import read_versions

CLUSTER: Final = "_cluster"

# When more than this share of the nodes, and more than one, died lately, a cut is likelier than a fire: move slowly.
MASS_DEATH_SHARE: Final = 0.3
MASS_DEATH_WINDOW_MS: Final = 300_000
MASS_DEATH_PART: Final = 0.1  # of all instances may be placed anew ...
MASS_DEATH_EVERY_MS: Final = 10_000  # ... in this time


def load(sources: Sources) -> Run:
    """Raises ConfigError with the position of every problem."""
    declaration = read_declaration(sources.files["roles.yaml"], f"{sources.directory}/roles.yaml")
    return lambda document, explain: run_round(declaration, document, explain=explain)


def run_round(declaration: Declaration, document: Mapping[str, Any], *, explain: bool = False) -> Result:
    this = _Round(declaration, document)
    for name in declaration.roles:
        this.prepare(name)
    this.apply_actions()
    this.read_nodes()
    for name in declaration.roles:
        if name in this.rounds:
            this.evaluate(name)
    return this.finish(explain=explain)


class _Round:
    """The working table of one round; discarded at its end."""

    def __init__(self, declaration: Declaration, document: Mapping[str, Any]) -> None:
        self.declaration, self.document = declaration, document
        self.now = int(document["now"])
        self.parents = read_parents(document)
        self.newest: Mapping[str, Any] = self.parents[0].data if self.parents else {}
        self.cluster = merge_cluster(self.parents)
        self.majority = bool(document["partition"]["majority"])
        self.rounds: dict[str, RoleRound] = {}
        self.parts: dict[str, Part] = {}
        self.changes: list[str] = []
        self.answers: dict[str, Any] = {}
        self.next_run = self.now + 86_400_000
        self.nodes: dict[str, Node] = {}
        self.ports = PortBook(self.rounds, self.cluster, self.now)
        self.read_nodes()

    def read_nodes(self) -> None:
        """Again after actions: they may have changed the modes of nodes."""
        nodes = read_nodes(self.declaration, self.document["nodes"], self.cluster.modes, self.now)
        self.nodes = {host: node for host, node in nodes.items() if not self._is_forgotten(node)}
        for this in self.rounds.values():
            this.nodes = self.nodes
        self.room = Room(self.nodes)
        self.budget = self._budget()

    def _is_forgotten(self, node: Node) -> bool:
        if node.host in self.cluster.forgotten and node.state in ("alive", "unmanaged"):
            del self.cluster.forgotten[node.host]  # it is back
        return node.host in self.cluster.forgotten

    def _budget(self) -> Budget:
        """No limit, unless so many nodes died together that a cut is likelier."""
        dead = {host for host, node in self.nodes.items() if node.state == "dead"}
        for host in sorted(dead - self.cluster.died.keys()):
            self.changes.append(f"{CLUSTER}: {host} is dead")
        self.cluster.died = {host: self.cluster.died.get(host, self.now) for host in sorted(dead)}
        lately = [at for at in self.cluster.died.values() if self.now - at <= MASS_DEATH_WINDOW_MS]
        if len(lately) < 2 or len(lately) <= MASS_DEATH_SHARE * len(self.nodes):
            return Budget()
        if self.now - self.cluster.moved_ts < MASS_DEATH_EVERY_MS:
            self.wake(self.cluster.moved_ts + MASS_DEATH_EVERY_MS)
            return Budget(0)
        placed = sum(
            count
            for this in self.rounds.values()
            for slots in this.state.place.values()
            for counts in slots.values()
            for count in counts.values()
        )
        return Budget(max(1, int(placed * MASS_DEATH_PART)))

    def wake(self, at: int) -> None:
        """Ask for a round at this moment, unless one comes before it anyway."""
        if at > self.now:
            self.next_run = min(self.next_run, at)

    # Before the roles are evaluated.

    def prepare(self, name: str) -> None:
        """Merge the role's state; one that cannot be read freezes the role."""
        role = self.declaration.roles[name]
        versions = read_versions((self.document.get("runtime") or {}).get(role.runtime or name))
        deployed = {host: (node.get("report") or {}).get("schedule") for host, node in self.document["nodes"].items()}
        this = RoleRound(
            name=name, role=role, versions=versions, state=RoleState(version="", version_ts=0, slots={}),
            nodes=self.nodes, now=self.now, wake=self.wake,
            values=self.document["metrics"], troubles=self.document["metrics_errors"], changes=self.changes,
        )  # fmt: skip
        try:
            state = merge_role(name, self.parents, deployed)
        except InvalidState as error:
            self.parts[name] = self._as_before(name, f"its state cannot be read: {error}")
            return
        if state is None:
            pin = role.version.pin if isinstance(role.version, Pin) else None
            first = pin if pin is not None else next(iter(versions.newest_first), None)
            if first not in versions.usable:
                self.parts[name] = self._empty(
                    this, f"version {pin} is missing" if pin else "no version that can be used"
                )
                return
            assert first is not None
            state = this.state = RoleState(version=first, version_ts=self.now, slots={}, preparing_ts=0)
            state.slots = {"a": this.new_slot(first)}
            this.say(f"first version {first}")
        this.state = state
        self.rounds[name] = this

    def apply_actions(self) -> None:
        given: Mapping[str, Any] = self.document.get("actions") or {}
        for key in sorted(given, key=lambda key: (int(key) if key.isdigit() else 0, key)):
            try:
                text = self._apply(given[key])
            except Refused as refused:
                self.answers[key] = {"ok": False, "error": str(refused)}
            else:
                self.answers[key] = {"ok": True, "message": text}

    def _apply(self, action: Any) -> str:
        if not isinstance(action, Mapping) or not isinstance(action.get("role"), str):
            raise Refused('an action is an object such as {"role": "site", "action": "restart"}')
        name, by = action["role"], f" (by {action['by']})" if action.get("by") else ""
        if name == CLUSTER:
            text = operator_actions.apply_to_cluster(self.cluster, self.nodes, action, self.now)
        else:
            this = self.rounds.get(name)
            if this is None:
                known = ", ".join(f"`{role}`" for role in self.declaration.roles)
                raise Refused(
                    f"role `{name}` has no version that can be used"
                    if name in self.parts
                    else f"unknown role `{name}`; known are {known}"
                )
            if not self.majority and this.role.in_minority == "keep":
                raise Refused("this side of the partition has no majority; nothing is decided here")
            text = operator_actions.apply(this, action)
        self.changes.append(f"{name}: {text}{by}")
        return text

    # One role.

    def evaluate(self, name: str) -> None:
        this = self.rounds[name]
        if not self.majority and this.role.in_minority == "keep":
            self.parts[name] = self._as_before(name, None)
            return
        jobs.forget_ended(this)
        self._settle_version(this)
        starts = rollout.prepare_first(this)
        for key, daemon in this.role.daemons.items():
            self._settle_count(this, key, daemon, starts=starts)
        if this.state.update is not None:
            rollout.advance(this)
        if starts:
            jobs.start_due(this)
        placed = {key: self._place(this, key, daemon) for key, daemon in this.role.daemons.items()}
        rollout.has_served(this)  # is remembered
        here = {host for slots in this.state.place.values() for counts in slots.values() for host in counts}
        here |= {run.host for run in this.state.runs.values()}
        this.state.hosts = sorted({*this.state.hosts, *here})
        part = self.parts[name] = part_of(this, placed, self.newest)
        self._note_unplaced(name, part.role["unplaced"])

    def _settle_version(self, this: RoleRound) -> None:
        """Updates that nobody asked for: to a newer or pinned version, or to other variables of the same one."""
        state, policy = this.state, this.role.version
        slot = state.slots[state.slot]
        if state.update is not None or state.preparing_ts is not None:
            return
        automatic = state.auto_update[0] if state.auto_update is not None else policy == "latest"
        goal = policy.pin if isinstance(policy, Pin) else next(iter(this.versions.newest_first), None)
        if (automatic or isinstance(policy, Pin)) and goal in this.versions.usable and goal != state.version:
            if goal not in state.failed:
                this.say(f"update {state.version} -> {goal} (automatic)")
                rollout.begin(this, str(goal), auto=True)
            return
        today = this.new_slot(state.version)
        if rollout.differs(today, slot):
            this.say(f"the declaration of {state.version} has changed")
            rollout.begin(this, state.version, auto=True)
        elif today != slot:
            kept = {key: slot.daemons.get(key, setup) for key, setup in today.daemons.items()}
            state.slots = {state.slot: Slot(version=slot.version, daemons=kept, commands=today.commands)}

    def _settle_count(self, this: RoleRound, key: str, daemon: Daemon, *, starts: bool) -> None:
        override = this.state.overrides.get(key, Override(count=None, ts=0))
        by = f"set by {override.by or 'an operator'}"
        stopped = not starts or (not self.majority and this.role.in_minority == "stop")
        match daemon.instances:
            case PerNode(per_node=count):
                count = 0 if stopped else count if override.count is None else override.count
                hosts = [node.host for node in self.nodes.values() if self._belongs_to(daemon, node)]
                this.hosts[key] = dict.fromkeys(hosts, count)
                this.why[key] = by if override.count is not None else f"{count} on each node"
            case Scaled(autoscale=rules):
                state = this.state.scaling.get(key, Scaling(count=max(rules.min, 0)))
                load = this.load(f"{key}.scale")
                trouble = this.troubles.get(f"{this.name}.{key}.scale")
                if override.count is not None:  # `auto` goes on from here: nothing that serves is taken away at once
                    state = Scaling(count=min(max(override.count, rules.min), rules.max))
                elif not stopped:
                    state = scale(rules, state, load, self.now, complete=trouble is None)
                    if (at := next_step_at(rules, state)) is not None:
                        self.wake(at)
                    if state.count != this.state.scaling.get(key, state).count:
                        this.say(f"{key}: load {load:g} asks for {state.count}")
                this.state.scaling = {**this.state.scaling, key: state}
                this.wanted[key] = 0 if stopped else state.count if override.count is None else override.count
                told = "no answer" if load is None else f"{load:g} / {rules.target:g}"
                this.why[key] = by if override.count is not None else f"load {told}{f'; {trouble}' if trouble else ''}"
            case int(count):
                this.wanted[key] = 0 if stopped else count if override.count is None else override.count
                this.why[key] = by if override.count is not None else "declared"
        if stopped:
            this.why[key] = this.waits_for or "no majority here"

    def _belongs_to(self, daemon: Daemon, node: Node) -> bool:
        """Nodes of a `per-node` daemon. One that is being left keeps it until everything else is gone."""
        if node.state == "dead" or node.mode == "maintenance":
            return False
        if node.reported and node.unmet(daemon.placement.require) is not None:
            return False
        return node.mode == "active" or (node.host in self._busy() and not node.leaves_at_once)

    def _busy(self) -> set[str]:
        """Host names with instances that are counted in the cluster, as the round before left it."""
        return {
            host
            for this in self.rounds.values()
            for key, slots in this.state.place.items()
            if key in this.role.daemons and not isinstance(this.role.daemons[key].instances, PerNode)
            for counts in slots.values()
            for host in counts
        }

    # Placement.

    def _place(self, this: RoleRound, key: str, daemon: Daemon) -> Placed:
        state = this.state
        before = state.place.get(key, {})
        kept = {slot: this.placed(key, slot, in_maintenance=True) for slot in before}
        if key in this.hosts:
            wanted_on = rollout.counts_on_nodes(this, key)
            request = self._request(this, key, daemon, {slot: sum(one.values()) for slot, one in wanted_on.items()})
            placed = place_on(request, wanted_on, before, self.nodes, self.room)
        else:
            this.wanted[key] = max(0, this.wanted[key] - sum(sum(one.values()) for one in kept.values()))
            request = self._request(this, key, daemon, rollout.counts(this, key))
            moving = {slot: this.placed(key, slot) for slot in before}
            placed = self._place_counted(this, key, request, moving)
        for slot, counts in kept.items():
            for host, count in counts.items():
                placed.slots.setdefault(slot, {})[host] = count
        if daemon.ports:
            self.ports.give(this, key, daemon, placed)
        slots = {slot: dict(sorted(counts.items())) for slot, counts in sorted(placed.slots.items()) if counts}
        state.place = {
            **{name: one for name, one in state.place.items() if name != key},
            **({key: slots} if slots else {}),
        }
        state.place = dict(sorted(state.place.items()))
        return placed

    def _place_counted(self, this: RoleRound, key: str, request: Request, before: Mapping[str, Counts]) -> Placed:
        """Nodes that are being left are emptied at the pace of updates: what is on them counts as the old side."""
        slot = this.state.slot
        leaving = {host: n for host, n in before.get(slot, {}).items() if self.nodes[host].mode == "drain"} if (
            this.state.update is None and slot in before
        ) else {}  # fmt: skip
        leaving = {host: count for host, count in leaving.items() if not self.nodes[host].leaves_at_once}
        if not leaving:
            return place(request, before, self.nodes, self.room, self.budget)
        settings, wanted = this.role.update, request.wanted[slot]
        staying = {host: count for host, count in before[slot].items() if host not in leaving}
        grows, shrinks = rollout.pace(
            wanted,
            sum(staying.values()),
            sum(leaving.values()),
            wanted,
            this.ready(key, slot, staying, since=this.state.version_ts),
            surge=(settings.max_surge or settings.batch).of(wanted),
            unavailable=settings.max_unavailable.of(wanted),
        )
        kept: Counts = {}
        for host, count in sorted(leaving.items()):
            kept[host] = min(count, shrinks - sum(kept.values()))
            self.room.take(host, request.needs[slot], kept[host])
        placed = place(replace(request, wanted={slot: grows}), {slot: staying}, self.nodes, self.room, self.budget)
        placed.slots[slot] |= {host: count for host, count in kept.items() if count}
        return placed

    def _request(self, this: RoleRound, key: str, daemon: Daemon, wanted: Mapping[str, int]) -> Request:
        setups = {slot: this.state.slots[slot].daemons.get(key) for slot in wanted}
        return Request(
            role=this.name,
            daemon=key,
            rules=daemon.placement,
            sandbox=this.sandbox,
            wanted=wanted,
            images={slot: setup.image if setup is not None else "" for slot, setup in setups.items()},
            needs={
                slot: amounts(setup.cpu, setup.memory) if setup is not None else {} for slot, setup in setups.items()
            },
            most=self.ports.room(this, key, daemon) if daemon.ports else {},
            avoid=self._avoided(this.name, key),
        )

    def _avoided(self, role: str, key: str) -> dict[str, str]:
        """Host name -> the daemon there that must not share a node with this one, whichever of the two says so."""
        found: dict[str, str] = {}
        mine = {role, f"{role}/{key}"}
        rules = self.declaration.roles[role].daemons[key].placement.not_with
        for other, this in self.rounds.items():
            for name, slots in this.state.place.items():
                if (other, name) == (role, key) or name not in this.role.daemons:
                    continue
                theirs = this.role.daemons[name].placement.not_with
                if {other, f"{other}/{name}"} & set(rules) or mine & set(theirs):
                    found |= {host: f"{other}/{name}" for counts in slots.values() for host in counts}
        return found

    # Output.

    def _note_unplaced(self, name: str, unplaced: Mapping[str, int]) -> None:
        before = ((self.newest.get("roles") or {}).get(name) or {}).get("unplaced") or {}
        if unplaced != before:
            text = ", ".join(f"{count} of {key}" for key, count in sorted(unplaced.items()))
            self.changes.append(f"{name}: unplaced: {text}" if text else f"{name}: everything is placed")

    def _as_before(self, name: str, error: str | None) -> Part:
        """The newest parent's part of the role, unchanged."""
        newest = next((parent for parent in self.parents if parent.state(name) is not None), None)
        data: Mapping[str, Any] = newest.data if newest is not None else {}
        part = dict((data.get("roles") or {}).get(name) or {"template": self.declaration.roles[name].template})
        if error is not None:
            part["info"] = {**(part.get("info") or {}), "error": error}
            self.changes.append(f"{name}: frozen, {error}")
        nodes = {
            host: value["roles"][name]
            for host, value in (data.get("nodes") or {}).items()
            if name in (value.get("roles") or {}) and host in self.nodes
        }
        sandbox = part.get("sandbox")
        images = (data.get("images") or {}).get(sandbox, []) if sandbox else []
        return Part(part, nodes, newest.state(name) if newest is not None else {}, list(images))

    def _empty(self, this: RoleRound, why: str) -> Part:
        role = this.role
        part: dict[str, Any] = {
            **role.vars, "template": role.template, "sandbox": this.sandbox, "version": None, "versions": [],
            "unplaced": {}, "info": {"title": role.title or this.name, "error": why},
        }  # fmt: skip
        if this.versions.bad:
            part["bad_versions"] = dict(this.versions.bad)
        return Part(part, {}, None)

    def finish(self, *, explain: bool) -> Result:
        nodes: dict[str, Any] = {host: {"roles": {}} for host, node in self.nodes.items() if node.state != "dead"}
        images: dict[str, set[str]] = defaultdict(set)
        for name, part in sorted(self.parts.items()):
            for host, there in sorted(part.nodes.items()):
                if host in nodes:
                    nodes[host]["roles"][name] = there
            if part.images and part.role.get("sandbox"):
                images[part.role["sandbox"]] |= set(part.images)
        busy = self._busy()
        operator_actions.end_modes(self.cluster, busy, self.now, lambda text: self.changes.append(f"{CLUSTER}: {text}"))
        for mode in self.cluster.modes.values():
            if mode.until_ts is not None:
                self.wake(mode.until_ts)
        self.cluster.released = self._resting_ports()
        if self.budget.left is not None and self.budget.spent:
            self.cluster.moved_ts = self.now
            self.wake(self.now + MASS_DEATH_EVERY_MS)
        state = {name: part.state for name, part in sorted(self.parts.items()) if part.state}
        if cluster := plain(self.cluster):
            state[CLUSTER] = cluster
        schedule: dict[str, Any] = {
            "vars": dict(self.declaration.vars),
            "roles": {name: part.role for name, part in sorted(self.parts.items())},
            "nodes": nodes,
            "state": state,
            "query_metrics": self._queries(),
            "images": {sandbox: sorted(names) for sandbox, names in sorted(images.items())},
            "jobs": self._jobs(),
        }
        schedule["instances"] = instances_of(schedule, self.document)
        schedule["changes"] = self.changes
        schedule["next_run"] = self.next_run
        reasons = {name: part.reasons for name, part in self.parts.items()} if explain else {}
        return Result(schedule=schedule, log="\n".join(self.changes), answers=self.answers, reasons=reasons)

    def _resting_ports(self) -> dict[str, dict[str, int]]:
        found = {}
        for host, ports in self.cluster.released.items():
            if resting := {port: at for port, at in ports.items() if self.now - at < RESTS_MS}:
                found[host] = resting
                self.wake(min(resting.values()) + RESTS_MS)
        return found

    def _queries(self) -> dict[str, str]:
        found: dict[str, str] = {}
        for name, this in self.rounds.items():
            for key, daemon in this.role.daemons.items():
                if isinstance(daemon.instances, Scaled):
                    found[f"{name}.{key}.scale"] = daemon.instances.autoscale.metric
            found |= rollout.health_query(this)
        return dict(sorted(found.items()))

    def _jobs(self) -> dict[str, list[dict[str, Any]]]:
        found: dict[str, list[dict[str, Any]]] = {}
        for _, this in sorted(self.rounds.items()):
            for host, runs in jobs.document(this).items():
                found.setdefault(host, []).extend(runs)
        return dict(sorted(found.items()))
