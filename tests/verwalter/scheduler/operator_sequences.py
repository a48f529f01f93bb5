"""Random operator commands and node failures against the real scheduler, on simulated nodes with disks.

Each project has a database that commits one row in every round, two web instances, and a `seed` that completes at once.
Commands send the actions that the CLI sends, and may be killed between any two steps. To explore more seeds:

    python -m tests.verwalter.scheduler.operator_sequences FIRST_SEED COUNT
"""

from __future__ import annotations

import contextlib
import random
import sys
from collections import Counter

from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.forgetting import view_of
from manor.model.schedule_parts import Schedule
from manor.model.views.listings import describe_nodes
from manor.verwalter.scheduler.simulation import DEAD_MS
from tests.verwalter.scheduler.inputs import members_of
from tests.verwalter.scheduler.simulated_cluster import after, answer_to, edit_input, running, simulate

HOSTS = ("n1", "n2", "n3", "n4")
PROJECTS = ("blog", "shop")
DAEMONS = {"web": {"instances": 2}, "db": {"volumes": ["data"]}}
GLOBAL_SEED = "blog"  # the project whose `seed` runs on every node; the other has one
LOST_WRITE = "an acknowledged write is not served"
WRONG_DATA = "stale or empty data is served"
NEEDLESS_RESTART = "a container restarted without need"
REPEATED_WORK = "a service that had completed ran again"


class Violation(AssertionError):
    def __init__(self, invariant: str, detail: str) -> None:
        super().__init__(f"{invariant}: {detail}")
        self.invariant = invariant


class Stopped(Exception):
    """The command was refused or killed."""


class World:
    """A disk holds the last row of each volume; 0 is an empty volume."""

    def __init__(self, seed: int) -> None:
        self.rng, self.log, self.completed = random.Random(seed), [], Counter()
        self.play = simulate("schema: 1\nroles: {}", f"nodes: {{n: {{count: {len(HOSTS)}}}}}")
        self.installed = set(HOSTS[: self.rng.choice((1, 2, 3, 3, 4, 4))])
        self.disks = {host: {} for host in HOSTS}
        self.rows = 0
        self.acknowledged = {}  # project -> its last row that no command has given up
        self.destroyed = set()  # projects whose last row was on a disk that is lost
        self.deployed, self.versions, self.given_up = set(), 0, []
        self.seed_runs = Counter()  # by project and host
        self.completions = set()  # the instances that their nodes know as completed, also after a reboot
        self.may_restart = set()  # hosts, projects and (project, daemon) that the current command concerns
        edit_input(self.play, self._write_and_report)
        after(self.play, 0.1)

    # The simulated nodes.

    @property
    def state(self):
        return (self.play.schedule or {}).get("state", {}).get("_cluster", {})

    @property
    def members(self):
        return self.installed - self.state.get("forgotten", {}).keys() - set(self.given_up)

    @property
    def up(self):
        return {host for host in self.installed if self.play.machines[host].off_since is None}

    @property
    def has_leader(self):
        return 2 * len(self.members & self.up) > len(self.members)

    def _write_and_report(self, document):
        for host, project, daemon in map(describe, running(self.play)):
            if daemon == "db":
                self._commit(host, project)
        self._report_completions(document)
        for host, node in document["nodes"].items():
            for project, sandbox in node["report"]["sandboxes"].items():
                sandbox["volumes"] = ["data"] * (project in self.disks[host])
            if host not in self.up:  # as after a change of leader
                node["report"] = None
        members = self.members
        document["nodes"] = {host: node for host, node in document["nodes"].items() if host in members}
        document["partition"] = {"total": len(members), "majority": self.has_leader, "minority_allowed": False}
        document["outsiders"] = {host: host for host in self.up - members}
        document["given_up"] = self.given_up

    def _commit(self, host, project):
        found, expected = self.disks[host].get(project, 0), self.acknowledged.get(project, 0)
        if found != expected:
            raise Violation(WRONG_DATA, f"{project} on {host} has row {found}, not {expected}")
        self.rows += 1
        self.disks[host][project] = self.acknowledged[project] = self.rows

    def _report_completions(self, document):
        for host, name in filter(is_seed, running(self.play)):
            document["nodes"][host]["report"]["instances"][name]["state"] = "completed"

    def _run_seeds(self):
        """Count the new instances. A node forgets a completion when it applies a schedule without the instance."""
        seeds = set(filter(is_seed, running(self.play)))
        for host, project, _ in map(describe, seeds - self.completions):
            self.seed_runs[project, host if project == GLOBAL_SEED else "any node"] += 1
        self.completions = seeds | {key for key in self.completions if key[0] not in self.up}

    def _wait(self, minutes):
        if self.has_leader:
            for _ in self.play.rounds(minutes):
                self._run_seeds()
        else:
            self.play.now += int(minutes * 60_000)

    def _view(self):
        self.play.now += DEAD_MS * (not self.has_leader)
        schedule = self.play.schedule
        return view_of(describe_nodes(members_of(self.play._input()["nodes"]), Schedule(schedule)), Schedule(schedule))

    def _act(self, action, role="_cluster", **fields):
        self._require(self.has_leader)
        self._require(answer_to(self.play, role=role, action=action, **fields)["ok"])

    def _require(self, condition):
        if not condition:
            raise Stopped

    def _pick(self, choices):
        self._require(choices)
        choice = self.rng.choice(sorted(choices))
        self.log[-1] += f" {choice}"
        return choice

    def _maybe_killed(self):
        if self.rng.random() < 0.1:
            self.log[-1] += " (killed)"
            raise Stopped

    def _pinned_host(self, project):
        return self.state.get("volumes", {}).get(f"{project}/data", {}).get("host")

    def _volume_action(self, action, project, **fields):
        self._act(action, volume=f"{project}/data", id=str(len(self.log)), **fields)

    def _lock(self, project):
        self.may_restart.add((project, "db"))
        self._volume_action("lock_volume", project)
        self._wait(0.1)
        self._require(self.state["volumes"][f"{project}/data"]["lock"].get("stopped"))
        self._maybe_killed()

    def _give_up_to(self, project, row):
        self.acknowledged[project] = row
        self.destroyed.discard(project)

    # Failures.

    def kill(self):
        with_volumes = self.up & {self._pinned_host(project) for project in PROJECTS}
        self._power_off(self._pick(with_volumes if self.rng.random() < 0.7 else self.up))

    def _power_off(self, host):
        self.may_restart.add(host)
        self.play.machines[host].off_since = self.play.now
        self.play.machines[host].instances.clear()

    def start(self):
        self.play.machines[self._pick(self.installed - self.up)].off_since = None

    def reinstall(self):
        host = self._pick(self.installed - self.up)
        self.destroyed |= {name for name, row in self.disks[host].items() if row == self.acknowledged.get(name)}
        self.disks[host].clear()
        self.play.machines[host].off_since = None

    # Commands.

    def add(self):
        host = self._pick(set(HOSTS) - self.members)
        self._require(self.has_leader)
        self.installed.add(host)
        self.play.machines[host].off_since = None
        self._act("admit_node", node=host)

    def remove(self):
        host, view = self._pick(self.members & self.up), self._view()
        view.require_majority_without([host])
        self.may_restart.add(host)
        self._act("drain_node", node=host)
        for key in view.volumes_on(host):
            with contextlib.suppress(Stopped):  # the scheduler must refuse the removal then
                self._move(key.partition("/")[0], self._pick(view.move_targets(host, [key])))
        self._wait(0.5)
        held = [name for name in self.acknowledged if self._holders(name) == {host}]
        self._act("remove_node", node=host)
        self._power_off(host)
        if held:
            raise Violation(LOST_WRITE, f"{host} was removed with the only copy of {held[0]}")

    def forget(self):
        names = sorted(self.members - self.up)
        self._require(names)
        self._view().risks_of_forgetting(names)
        if self.has_leader:
            self._act("forget_node", node=self._pick(names))
        else:
            self.given_up = names
            self.play.round()
            self.given_up = []

    def activate(self):
        self._act("active_node", node=self._pick(self.members))

    def deploy(self):
        project = self._pick(PROJECTS)
        self._require(self.has_leader)
        self.versions += 1
        version, is_first = f"v{self.versions}", project not in self.deployed
        daemons = {"web": {"image": f"web.{version}"}, "db": {"image": "db.1"}, "seed": {"image": "seed.1"}}
        seed = {"instances": {"per-node": 1} if project == GLOBAL_SEED else 1}
        role = {"daemons": DAEMONS | {"seed": seed}}
        self.play.runtime.setdefault(project, {})[version] = {"daemons": daemons, "role": role}
        self.deployed.add(project)
        self.may_restart.add((project, "web"))
        if not is_first:
            self._act("start_update", role=project, version=version)

    def remove_project(self):
        project = self._pick(self.deployed)
        self.may_restart.add(project)
        self._act("remove", role=project)
        self.deployed.remove(project)
        self.seed_runs = Counter({work: runs for work, runs in self.seed_runs.items() if work[0] != project})

    def move(self):
        self._move(self._pick(self.acknowledged), self._pick(self.members & self.up))

    def _move(self, project, target):
        source = self._pinned_host(project)
        self._volume_action("check_volume_move", project, node=target)
        self._require(source in self.up and project not in self.disks[target])
        if project not in self.disks[source]:  # repeat a move that was killed
            self._require(f".moved/{project}" in self.disks[source])
            self.disks[source][project] = self.disks[source].pop(f".moved/{project}")
        self._lock(project)
        row = self.disks[source][f".moved/{project}"] = self.disks[source].pop(project)
        self._maybe_killed()
        self._volume_action("renew_volume_lock", project)
        self.disks[target][project] = row
        self._maybe_killed()
        self._volume_action("unlock_volume", project, node=target)
        del self.disks[source][f".moved/{project}"]

    def load(self):
        running_members = self.members & self.up
        project = self._pick({name for name in self.acknowledged if not self._holders(name) & running_members})
        target = self._pick(running_members)
        self._volume_action("check_volume_move", project, node=target)
        self._lock(project)
        self.rows += 1
        self.disks[target][project] = self.rows
        self._give_up_to(project, self.rows)
        self._volume_action("unlock_volume", project, node=target)

    def promote(self):
        copies = {(name, host) for name in PROJECTS for host in self.members & self.up if name in self.disks[host]}
        project, host = self._pick({(name, host) for name, host in copies if host != self._pinned_host(name)})
        self._volume_action("promote_volume", project, node=host)
        self._give_up_to(project, self.disks[host][project])

    def delete_volume(self):
        project = self._pick(self.acknowledged.keys() - self.deployed)
        self._volume_action("forget_volume", project)
        for host in self.members & self.up:
            self.disks[host].pop(project, None)
            self.disks[host].pop(f".moved/{project}", None)
        del self.acknowledged[project]
        self.destroyed.discard(project)

    # The sequence.

    def _holders(self, project):
        return {host for host in self.members if self.disks[host].get(project) == self.acknowledged[project]}

    def step(self):
        (command,) = self.rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
        self.log.append(command.__name__)
        before = running(self.play)
        updating = {name for name, role in self.play.schedule["roles"].items() if "update" in role}
        draining = {host for host, mode in self.state.get("modes", {}).items() if mode["mode"] == "drain"}
        self.may_restart = {*((project, "web") for project in updating), *draining}
        try:
            command(self)
            self.completed[command.__name__] += 1
        except (Stopped, SetupFailed):
            self.log[-1] += " (stopped)"
        self._wait(2)  # longer than a lock's lease
        self._check_restarts(before)
        self._check_served()
        self._check_seeds()

    def _check_seeds(self):
        for (project, host), runs in self.seed_runs.items():
            if runs > 1:
                raise Violation(REPEATED_WORK, f"{project}/seed on {host}")

    def _check_restarts(self, before):
        now = running(self.play)
        for key, instance in before.items():
            host, project, daemon = describe(key)
            if is_seed(key):  # it has exited
                continue
            was_crowded = daemon == "web" and not key[1].endswith(".0")
            if was_crowded and any(describe(new)[1:] == (project, daemon) for new in now.keys() - before.keys()):
                continue  # rebalanced
            if now.get(key) is not instance and self.may_restart.isdisjoint({host, project, (project, daemon)}):
                raise Violation(NEEDLESS_RESTART, f"{key[1]} on {host}")

    def _check_served(self):
        """A database runs whenever a running member has its last row."""
        serving = {project for _, project, daemon in map(describe, running(self.play)) if daemon == "db"}
        for project in (self.deployed & self.acknowledged.keys()) - serving - self.destroyed:
            if self.has_leader and self._holders(project) & self.up:
                reasons = self.play.schedule["roles"][project].get("unplaced_reasons")
                raise Violation(LOST_WRITE, f"{project} does not run: {reasons}")


WEIGHTS = {
    World.kill: 4, World.start: 4, World.reinstall: 1, World.add: 4, World.remove: 2, World.forget: 3,
    World.activate: 2, World.deploy: 4, World.remove_project: 1, World.move: 3, World.load: 5, World.promote: 4,
    World.delete_volume: 2,
}  # fmt: skip


def describe(key):
    """The host, project and daemon of a running instance."""
    host, name = key
    project, _, entry = name.partition("/")
    return host, project, entry.partition("-")[0]


def is_seed(key):
    return describe(key)[2] == "seed"


def play_sequence(seed: int, commands: int = 70) -> World:
    """Raises Violation, with the commands so far as a note."""
    world = World(seed)
    try:
        for _ in range(commands):
            world.step()
    except Violation as violation:
        violation.add_note(f"seed {seed}: " + "; ".join(world.log))
        raise
    return world


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    print(sum((play_sequence(seed).completed for seed in range(first, first + count)), Counter()))
