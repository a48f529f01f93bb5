"""Run a scheduler on a simulated cluster with a virtual clock (`simulate policy`). The cluster file:

nodes: {db: {labels: {database: true}}, web: {count: 3, capacity: {cpu: 8}}}    # web1 to web3
runtime: {site: {v1: {daemons: {web: {image: site.1, config: /config/web.yaml}}}}}
start-time: 2s                                # from the order to `ready`
metrics: {site.web.scale: {0s: 100, 2m: 950}, site.health: "ready * 2"}         # by the query's name
events:
- {at: 30s, kill: web1}                       # and `back`
- {at: 1m, cut: [web2, web3]}                 # they stay behind; what is left is a minority if it is smaller
- {at: 2m, action: {role: site, action: scale, daemon: web, count: 6}}
- {at: 3m, version: {role: site, name: v2, like: v1, failures: 9}}              # never becomes ready if `broken`
"""

from __future__ import annotations

import ast
import math
import operator
import random
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec

from manor.config.dialect import VERWALTER
from manor.config.loader import load_file
from manor.config.units import Duration, Range
from manor.model.round_input import RoundInput, salvage
from manor.model.schedule import Outcome, hash_of, parse_result
from manor.model.schedule_parts import Schedule
from manor.model.versions import read_releases
from manor.verwalter.scheduler.endpoints import add_instances
from manor.verwalter.scheduler.engines import Run, SchedulerFailed

START_MS: Final = 1_773_479_702_000
APPLY_MS: Final = 300  # from a schedule to its processes
METRICS_EVERY_MS: Final = 2_000
IDLE_MS: Final = 30_000
JOB_MS: Final = 1_000
SUSPECT_MS: Final = 3_000
DEAD_MS: Final = 15_000


class _Options(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    pass


class NodeGroup(_Options, frozen=True, kw_only=True):
    count: Annotated[int, Range(1, 10_000)] | None = None
    labels: dict[str, Any] = {}
    capacity: dict[str, float] = {}


class NewVersion(_Options, frozen=True, kw_only=True):
    role: str
    name: str
    like: str
    failures: float = 0.0  # a minute, as the health query gives them
    broken: bool = False


class Load(_Options, frozen=True, kw_only=True):
    query: str
    value: float


class Event(_Options, frozen=True, kw_only=True):
    at: Duration
    kill: str | None = None
    back: str | None = None
    cut: tuple[str, ...] | None = None
    heal: bool = False
    action: dict[str, Any] | None = None
    version: NewVersion | None = None
    load: Load | None = None


class ClusterFile(_Options, frozen=True, kw_only=True):
    nodes: dict[str, NodeGroup]
    runtime: dict[str, Any] = {}
    start_time: Duration = 2.0
    metrics: dict[str, str | dict[str, float]] = {}
    events: tuple[Event, ...] = ()

    def __problems__(self) -> Iterable[tuple[tuple[str, ...], str]]:
        for name, value in self.metrics.items():
            try:
                if isinstance(value, str):
                    _formula(value)
            except (ValueError, SyntaxError):
                yield ("metrics", name), f"`{value}` is not a formula over `ready` and `time`; for example `ready * 50`"


def read_cluster(path: Path) -> ClusterFile:
    """Read a cluster file. Raises ConfigError."""
    return load_file(path, ClusterFile, VERWALTER).value


@dataclass(slots=True)
class _Instance:
    image: str
    since: int
    ready_at: float  # ms; infinite for one that never comes up
    failures: float = 0.0


@dataclass(slots=True)
class _Machine:
    host: str
    facts: dict[str, Any]
    off_since: int | None = None
    instances: dict[str, _Instance] = field(default_factory=dict)
    jobs: dict[str, int] = field(default_factory=dict)  # id -> started


@dataclass(frozen=True, slots=True)
class SimulatedRound:
    at_ms: int  # since the beginning
    outcome: Outcome
    ready: dict[str, int]  # role/daemon -> instances that serve
    wanted: dict[str, int]
    answers: dict[str, Any]


class ClusterSimulation:
    """One cluster with one policy. `rounds` lets time pass. Raises SchedulerFailed where the policy does."""

    def __init__(self, run: Run, cluster: ClusterFile, seed: int = 1) -> None:
        self.now = START_MS
        self.schedule: dict[str, Any] | None = None
        self.machines = {
            host: _Machine(host, {"labels": group.labels, "capacity": group.capacity})
            for name, group in cluster.nodes.items()
            for host in ([name] if group.count is None else [f"{name}{number}" for number in range(1, group.count + 1)])
        }
        self.runtime = {role: dict(versions) for role, versions in cluster.runtime.items()}
        self.actions: dict[str, Any] = {}
        self.images: dict[str, set[str]] = {}  # host -> images it lacks
        self._run = run
        self._rng = random.Random(seed)
        self._cluster = cluster
        self._events = sorted(cluster.events, key=lambda event: event.at)
        self._loads: dict[str, float] = {}
        self._versions: dict[str, NewVersion] = {}  # image -> its simulated behaviour
        self._cut: set[str] = set()
        self._round = 0
        self._stopped_at = 0  # when an instance was last stopped: its node's report triggers a round
        self._hash, self._timestamp = "", START_MS

    def act(self, **action: Any) -> None:
        """Queue an action for the next round."""
        self.actions[str(self.now + len(self.actions))] = action

    def rounds(self, minutes: float) -> Iterator[SimulatedRound]:
        """Run and yield rounds until `minutes` of virtual time have passed."""
        end = self.now + int(minutes * 60_000)
        while True:
            self._happen()
            played = self.round()
            yield played
            following = self._next(played.outcome)
            if following > end:
                self.now = end
                return
            self.now = following

    def round(self) -> SimulatedRound:
        """Run the scheduler once and apply its schedule."""
        self._round += 1
        document = self._input()
        result = self._run(document, False)
        outcome = parse_result(result.schedule)
        outcome = msgspec.structs.replace(outcome, data=add_instances(outcome.data, salvage(document, RoundInput)))
        self.actions = {}
        if hash_of(outcome.data) != self._hash:
            self._hash, self._timestamp = hash_of(outcome.data), self.now
        self.schedule = outcome.data
        wanted = self._apply(outcome.data)
        return SimulatedRound(self.now - START_MS, outcome, self._ready(), wanted, result.answers)

    def _next(self, outcome: Outcome) -> int:
        """Return when something happens next that is a reason for a round."""
        moments: list[float] = [self.now + IDLE_MS, self._stopped_at + APPLY_MS]
        if outcome.next_run is not None:
            moments.append(outcome.next_run)
        if outcome.data.get("query_metrics"):
            moments.append(self.now + METRICS_EVERY_MS)
        moments += [START_MS + event.at * 1000 for event in self._events[:1]]
        for machine in self.machines.values():
            moments += [instance.ready_at for instance in machine.instances.values()]
            moments += [started + JOB_MS for started in machine.jobs.values()]
            if machine.off_since is not None:
                moments += [machine.off_since + SUSPECT_MS, machine.off_since + DEAD_MS]
        return math.ceil(min(moment for moment in moments if moment > self.now))

    def _happen(self) -> None:
        while self._events and START_MS + self._events[0].at * 1000 <= self.now:
            event = self._events.pop(0)
            if event.kill is not None:
                self.machines[event.kill].off_since = self.now
                self.machines[event.kill].instances.clear()
            if event.back is not None:
                self.machines[event.back].off_since = None
            if event.cut is not None:
                self._cut = set(event.cut)
                for host in event.cut:
                    self.machines[host].off_since = self.now
            if event.heal:
                for host in self._cut:
                    self.machines[host].off_since = None
                self._cut = set()
            if event.action is not None:
                self.act(**event.action)
            if event.version is not None:
                self._release(event.version)
            if event.load is not None:
                self._loads[event.load.query] = event.load.value

    def _release(self, version: NewVersion) -> None:
        """Copy a version, giving it a new image."""
        of_role = self.runtime[version.role]
        image = f"{version.role}.{version.name}"
        of_role[version.name] = {
            kind: {name: {**process, "image": image} for name, process in processes.items()}
            if kind in ("daemons", "commands")
            else processes
            for kind, processes in of_role[version.like].items()
        }
        self._versions[image] = version

    # Scheduler input.

    def _input(self) -> dict[str, Any]:
        hosts = sorted(self.machines)
        responsive = sum(machine.off_since is None for machine in self.machines.values())
        info = {"hash": self._hash, "timestamp": self._timestamp, "origin": hosts[0], "epoch": 1, "host": hosts[0]}
        return {
            "now": self.now, "current_host": hosts[0], "current_id": hosts[0], "cluster": "made-up", "epoch": 1,
            "round": self._round,
            "parents": [] if self.schedule is None else [self.schedule],
            "parent_info": [] if self.schedule is None else [info],
            "actions": dict(self.actions),
            "runtime": self.runtime, "runtime_errors": [], "roles_from_releases": True,
            "nodes": {host: self._node(self.machines[host], number) for number, host in enumerate(hosts, 1)},
            "metrics": self._metrics(), "metrics_errors": {},
            "partition": {
                "total": len(hosts), "responsive": responsive, "majority": responsive > len(hosts) // 2,
                "minority_allowed": True,
            },
        }  # fmt: skip

    def _node(self, machine: _Machine, number: int) -> dict[str, Any]:
        silence_ms = 0 if machine.off_since is None else self.now - machine.off_since
        state = "alive" if silence_ms < SUSPECT_MS else "suspect" if silence_ms < DEAD_MS else "dead"
        report = {
            "id": machine.host, "hostname": machine.host, "version": "", "at": self.now, "schedule": self._hash,
            "roles": {}, "orphaned_roles": [], "errors": {}, "machine": machine.facts,
            "sandboxes": self._sandboxes(machine),
            "instances": {
                name: {
                    "state": "ready" if self.now >= instance.ready_at else "starting",
                    "since": int(instance.ready_at) if self.now >= instance.ready_at else instance.since,
                    "restarts": 0, "image": instance.image, "address": None,
                    "error": "it is broken" if instance.ready_at == float("inf") else None,
                }
                for name, instance in machine.instances.items()
            },
            "jobs": {
                id: {"status": "done" if self.now >= started + JOB_MS else "running", "exit": 0, "last_line": "",
                     "started": started, "ended": None}
                for id, started in machine.jobs.items()
            },
        }  # fmt: skip
        return {
            "id": machine.host, "name": machine.host, "address": f"10.0.{number // 250}.{number % 250}",
            "self": number == 1, "state": state, "silence_ms": silence_ms, "errors": 0, "report": report,
        }  # fmt: skip

    def _sandboxes(self, machine: _Machine) -> dict[str, Any]:
        """Return a node's sandboxes as it reports them: with every image, except those that were taken away."""
        lacks = self.images.get(machine.host, set())
        found: dict[str, Any] = {}
        for role, versions in self.runtime.items():
            names = {image for version in read_releases(versions).usable.values() for image in version.images}
            found[role] = {"images": {name: None for name in sorted(names) if name not in lacks}, "incoming": {}}
        return found

    def _metrics(self) -> dict[str, Any]:
        seconds = (self.now - START_MS) / 1000
        ready = sum(self._ready().values())
        found = {}
        queried = set((self.schedule or {}).get("query_metrics", {}))
        for name in sorted(queried):
            declared = self._cluster.metrics.get(name)
            if name in self._loads:
                value = self._loads[name]
            elif isinstance(declared, str):
                value = _formula(declared)({"ready": ready, "time": seconds})
            elif declared is not None:
                value = [level for at, level in _over_time(declared) if at <= seconds][-1]
            elif name.endswith(".health"):
                instances = (instance for machine in self.machines.values() for instance in machine.instances.values())
                value = max((instance.failures for instance in instances), default=0.0)
            else:
                continue
            found[name] = [{"labels": {}, "value": float(value)}] if math.isfinite(value) else []
        return found

    # Simulated cluster behaviour.

    def _apply(self, data: Mapping[str, Any]) -> dict[str, int]:
        """Start and stop instances on live nodes, and return the wanted count of each `ROLE/DAEMON`."""
        wanted: dict[str, int] = {}
        scheduled: dict[str, dict[str, str]] = {host: {} for host in self.machines}
        for placement in Schedule(data).placements:
            key = f"{placement.role}/{placement.daemon}"
            wanted[key] = wanted.get(key, 0) + placement.count
            for number in placement.indexes:
                scheduled[placement.host][placement.instance_name(number)] = str(placement.image)
        for host, machine in self.machines.items():
            if machine.off_since is not None:
                continue
            for job in (data.get("jobs") or {}).get(host, ()):
                machine.jobs.setdefault(job["id"], self.now + APPLY_MS)
            known = machine.instances
            machine.instances = {}
            if known.keys() - scheduled[host].keys():
                self._stopped_at = self.now
            for name, image in scheduled[host].items():
                same = known.get(name)
                machine.instances[name] = same if same is not None and same.image == image else self._start(image)
        return dict(sorted(wanted.items()))

    def _start(self, image: str) -> _Instance:
        special = self._versions.get(image)
        takes_ms = int(self._cluster.start_time * 1000 * self._rng.uniform(0.9, 1.1))
        ready_at = float("inf") if special is not None and special.broken else self.now + APPLY_MS + takes_ms
        return _Instance(image, self.now + APPLY_MS, ready_at, special.failures if special is not None else 0.0)

    def _ready(self) -> dict[str, int]:
        """Count the ready instances of each `ROLE/DAEMON`."""
        counts: dict[str, int] = {}
        for placement in Schedule(self.schedule).placements:
            key = f"{placement.role}/{placement.daemon}"
            names = [placement.instance_name(number) for number in placement.indexes]
            instances = self.machines[placement.host].instances
            counts[key] = counts.get(key, 0) + sum(
                instance in instances and instances[instance].ready_at <= self.now for instance in names
            )
        return dict(sorted(counts.items()))


def _over_time(values: Mapping[str, float]) -> list[tuple[float, float]]:
    from manor.config.units import parse_duration  # only for keys, which are texts

    return sorted((parse_duration(at), value) for at, value in values.items())


def _divide(dividend: float, divisor: float) -> float:
    """Return the quotient, or NaN for a division by zero. As in a real cluster, that gives no sample."""
    return dividend / divisor if divisor else math.nan


_OPERATORS: Final[Mapping[type[ast.AST], Callable[..., float]]] = {
    ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul, ast.Div: _divide,
    ast.USub: operator.neg,
}  # fmt: skip


def _formula(text: str) -> Callable[[Mapping[str, float]], float]:
    """Compile a formula such as `ready * 50 + time / 60`: numbers, these two names, and the four operations.

    Raises ValueError, SyntaxError.
    """

    def value(node: ast.AST, names: Mapping[str, float]) -> float:
        match node:
            case ast.Constant(value=int() | float() as number):
                return float(number)
            case ast.Name(id=name) if name in names:
                return names[name]
            case ast.BinOp(left=left, op=op, right=right) if type(op) in _OPERATORS:
                return _OPERATORS[type(op)](value(left, names), value(right, names))
            case ast.UnaryOp(op=op, operand=operand) if type(op) in _OPERATORS:
                return _OPERATORS[type(op)](value(operand, names))
        raise ValueError(f"{ast.unparse(node)} means nothing here")

    tree = ast.parse(text, mode="eval").body
    value(tree, {"ready": 1.0, "time": 1.0})
    return lambda names: value(tree, names)


__all__ = ["ClusterFile", "ClusterSimulation", "SchedulerFailed", "SimulatedRound", "read_cluster"]
