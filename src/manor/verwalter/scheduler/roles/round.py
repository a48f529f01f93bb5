"""One round of the `roles.yaml` scheduler, from input to schedule. Start reading here.

merge state -> actions -> versions -> watches -> wanted counts -> updates -> volumes, jobs, placement -> output

An error in one role freezes only that role. Equal input gives equal output, and a round that decides nothing repeats
the previous schedule.
"""

from __future__ import annotations

import contextlib
import graphlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import msgspec

from manor.config.errors import ManorError
from manor.model import cluster_actions
from manor.model.actions import Action, ActionResult
from manor.model.declaration import Declaration, Pin, Role, read_declaration
from manor.model.role_errors import RoleError
from manor.model.role_state import InvalidState, Parent, RoleState, merge_cluster, merge_role
from manor.model.round_input import RoundInput, salvage
from manor.model.rules.host_paths import record_homes
from manor.model.rules.new_volumes import pin_volumes
from manor.model.rules.node_usage import NodeUsage
from manor.model.rules.nodes import Node, resolve_nodes
from manor.model.rules.one_writer import note_databases
from manor.model.rules.releases import declaring_versions, preload_role_readers, takeover_problem
from manor.model.rules.role import RoleRound
from manor.model.rules.starts import find_stabilization
from manor.model.rules.waits import Wait, WaitKind
from manor.model.rules.workers import note_listening
from manor.model.schedule import found_at
from manor.model.updates.wrong_ports import note_listeners
from manor.model.versions import read_releases
from manor.model.volumes.coordinator import Coordinator
from manor.model.volumes.merge import cap_start_times, record_epoch
from manor.model.volumes.policy.copies import follow_copies, lift_fences
from manor.model.volumes.policy.placement import confirm_pins
from manor.verwalter.scheduler.endpoints import instances_of
from manor.verwalter.scheduler.engines import Result, Run, SchedulerFailed, Sources
from manor.verwalter.scheduler.roles import (
    auto_update,
    backups,
    jobs,
    login_changes,
    operator_actions,
    receipts,
    release_switch,
    rollout,
    slots,
    volume_actions,
    volume_operations,
)
from manor.verwalter.scheduler.roles.action_reader import read_cluster_action, read_quiet_action, read_role_action
from manor.verwalter.scheduler.roles.allocation import Allocator
from manor.verwalter.scheduler.roles.data_checks import follow_data
from manor.verwalter.scheduler.roles.database_stores import expire_permission, note_stores
from manor.verwalter.scheduler.roles.first_version import prepare_first
from manor.verwalter.scheduler.roles.mount_records import record_backup_exclusions, record_mounts
from manor.verwalter.scheduler.roles.node_actions import NodeActions, update_node_modes
from manor.verwalter.scheduler.roles.node_copies import pin_node_copies
from manor.verwalter.scheduler.roles.operator_actions import ActionRefused
from manor.verwalter.scheduler.roles.output import Part, part_of, removed_part
from manor.verwalter.scheduler.roles.placement import Budget
from manor.verwalter.scheduler.roles.ports import RESTS_MS, PortAllocator, recover_ranges
from manor.verwalter.scheduler.roles.quiet_copies import QuietCopies
from manor.verwalter.scheduler.roles.rebalancing import Rebalancer
from manor.verwalter.scheduler.roles.replication_round import replicate_volumes
from manor.verwalter.scheduler.roles.shared_failures import note_shared_failure
from manor.verwalter.scheduler.roles.watch import follow_updates
from manor.verwalter.scheduler.roles.watch_judge import judge_release

CLUSTER: Final = "_cluster"

# If more than this share of the nodes, and more than one, died recently, suspect a partition and move slowly.
MASS_DEATH_SHARE: Final = 0.3
MASS_DEATH_WINDOW_MS: Final = 300_000
# At most this share of all instances is then rescheduled in each interval.
MASS_DEATH_PART: Final = 0.1
MASS_DEATH_EVERY_MS: Final = 10_000


def load(sources: Sources) -> Run:
    """Load the declaration, and return the scheduler's function.

    Raises ConfigError with the position of every problem.
    """
    declaration = read_declaration(sources.files["roles.yaml"], f"{sources.directory}/roles.yaml")
    preload_role_readers()
    # Creating a decoder prepares the types once, before the worker forks.
    msgspec.json.Decoder(RoundInput)
    return lambda document, explain: run_round(declaration, document, explain=explain)


def run_round(declaration: Declaration, document: RoundInput | Mapping[str, Any], *, explain: bool = False) -> Result:
    """Decode the input, unless the worker has done so, and run one round on it. Raises SchedulerFailed."""
    try:
        round_input = salvage(document, RoundInput)
    except msgspec.ValidationError as error:
        raise SchedulerFailed(f"the scheduler's input is invalid: {error}") from error
    current = _Round(declaration, round_input, explain=explain)
    for name in current.names:
        with current.isolated(name):
            current.prepare(name)
    auto_update.link_partners(current.rounds)
    current.apply_actions()
    current.read_nodes()
    current.evaluate()
    return current.finish()


def _volumes_in_force(round_input: RoundInput) -> list[Parent]:
    """Return a parent with only the current pins if a schedule is being restored, because its own are older."""
    state = round_input.volume_state
    return [] if state is msgspec.UNSET else [Parent("", 0, {"state": {CLUSTER: state}})]


class _Round:
    """The working table of one round; discarded at its end."""

    def __init__(self, declaration: Declaration, round_input: RoundInput, *, explain: bool) -> None:
        self.declaration = declaration
        self.input = round_input
        self.explain = explain
        self.now = round_input.now
        self.parents = round_input.sorted_parents()
        self.newest: Mapping[str, Any] = self.parents[0].data if self.parents else {}
        self.cluster = merge_cluster([*_volumes_in_force(round_input), *self.parents])
        self._merged_pins = dict(self.cluster.volumes)
        given_up = [name for name in round_input.given_up or () if name not in self.cluster.forgotten]
        self.cluster.forget(given_up, self.now)
        self.majority = round_input.partition.majority
        self.rounds: dict[str, RoleRound] = {}
        self.removed: dict[str, RoleRound] = {}
        self.parts: dict[str, Part] = {}
        self._frozen: set[str] = set()
        self.changes: list[str] = []
        self.answers: dict[str, Any] = {}
        self.next_run = self.now + 86_400_000
        self.nodes: dict[str, Node] = {}
        self.ports = PortAllocator(self.rounds, self.cluster, self.now)
        self.quiet = QuietCopies(self.cluster, self.rounds.values())
        self.deployed = {host: node.report.schedule if node.report else None for host, node in self.input.nodes.items()}
        self.only_parent = self.parents[0].hash if len(self.parents) == 1 else None
        self.up_to_date = frozenset(host for host, hash in self.deployed.items() if hash and hash == self.only_parent)
        self.members = round_input.partition.total or len(self.deployed)
        self.names = [*declaration.roles, *self._declared_by_releases()]
        self.read_nodes()

    def _declared_by_releases(self) -> list[str]:
        """Return the roles that releases declare.

        The state counts too: a new leader may not have their releases yet.
        """
        found = set()
        for name, releases in self.input.runtime.items() if self.input.roles_from_releases else ():
            if isinstance(releases, Mapping) and any(found_at(one, "role") is not None for one in releases.values()):
                found.add(name)
        for parent in self.parents:
            for name, role in (parent.data.get("roles") or {}).items():
                if role.get("declared_by") == "release" and parent.state(name) is not None:
                    found.add(name)
        roles = self.declaration.roles
        taken = {
            CLUSTER,
            *roles,
            *(role.runtime for role in roles.values()),
            *(role.sandbox for role in roles.values()),
        }
        return sorted(name for name in found if name not in taken)

    @contextlib.contextmanager
    def isolated(self, name: str) -> Iterator[None]:
        """Freeze the role, with the reason, if the block raises. The round continues."""
        try:
            yield
        except MemoryError:
            raise
        except Exception as error:
            reason = str(error) if isinstance(error, ManorError) else f"{type(error).__name__}: {error}"
            self.changes[:] = [line for line in self.changes if not line.startswith(f"{name}: ")]
            self.parts[name] = self._as_before(name, reason)
            self._frozen.add(name)
            for key in self.answers:
                if found_at(self.input.actions, key, "role") == name:
                    self.answers[key] = {"ok": False, "error": f"`{name}` is frozen: {reason}"}
            if (role := self.rounds.pop(name, None)) is not None and (state := self._merged_state(name)) is not None:
                # The role's ports and jobs stay as they were.
                role.state, role.complete = state, False
                self.rounds[name] = role

    def _merged_state(self, name: str) -> RoleState | None:
        try:
            return merge_role(name, self.parents, self.deployed)
        except InvalidState as error:
            raise ManorError(f"its state cannot be read: {error}") from error

    def read_nodes(self) -> None:
        """Read the nodes. Call it again after actions, which may have changed their modes."""
        nodes = resolve_nodes(self.declaration, self.input.nodes, self.cluster.modes, self.now)
        self.nodes = {host: node for host, node in nodes.items() if host not in self.cluster.forgotten}
        for role in self.rounds.values():
            role.nodes = self.nodes
        self._note_deaths()
        self.budget = self._budget()
        room = NodeUsage(self.nodes)
        self.rebalancer = Rebalancer(self.cluster, self.nodes, room, self.now)
        self.allocator = Allocator(
            self.rounds, self.nodes, room, self.budget, self.ports, self.majority, self.rebalancer
        )

    def _note_deaths(self) -> None:
        dead = {host for host, node in self.nodes.items() if node.state == "dead"}
        for host in sorted(dead - self.cluster.died.keys()):
            self.changes.append(f"{CLUSTER}: {host} is dead")
        back = (self.nodes[host] for host in {*self.cluster.died, *self.cluster.returning} - dead if host in self.nodes)
        self.cluster.returning = sorted(node.host for node in back if node.state != "alive" or not node.reported)
        self.cluster.died = {host: self.cluster.died.get(host, self.now) for host in sorted(dead)}

    def _budget(self) -> Budget:
        """Limit rescheduling if so many nodes died together that a network partition is the likelier cause."""
        lately = [at for at in self.cluster.died.values() if self.now - at <= MASS_DEATH_WINDOW_MS]
        if len(lately) < 2 or len(lately) <= MASS_DEATH_SHARE * len(self.nodes):
            return Budget()
        if self.now - self.cluster.moved_ts < MASS_DEATH_EVERY_MS:
            self.wake(self.cluster.moved_ts + MASS_DEATH_EVERY_MS)
            return Budget(0)
        placed = sum(
            count
            for role in self.rounds.values()
            for by_slot in role.state.place.values()
            for counts in by_slot.values()
            for count in counts.values()
        )
        return Budget(max(1, int(placed * MASS_DEATH_PART)))

    def _say(self, text: str) -> None:
        self.changes.append(f"{CLUSTER}: {text}")

    def wake(self, at: int) -> None:
        """Request a round at this time, unless an earlier one is due."""
        if at > self.now:
            self.next_run = min(self.next_run, at)

    # Before the roles are evaluated.

    def prepare(self, name: str) -> None:
        """Load the role's state, or start it on its first version."""
        from_release, declaration = name not in self.declaration.roles, self.declaration.roles.get(name, Role())
        if from_release and not self.input.roles_from_releases:
            raise ManorError("a release declares it, but `roles-from-releases` is off in the leader's verwalter.yaml")
        versions = read_releases(self.input.runtime.get(declaration.runtime or name))
        if from_release:
            versions = declaring_versions(versions)
        state = self._merged_state(name)
        before_removal = None
        newest = [one for one in versions.newest_first if state is None or one not in (state.removed or ())]
        if state is not None and state.removed is not None and newest:
            before_removal = state
            state = None
        pin = declaration.version.pin if isinstance(declaration.version, Pin) else None
        first = pin or next(iter(newest), "")
        role = RoleRound(
            name=name, role=declaration, releases=versions, nodes=self.nodes, now=self.now, wake=self.wake,
            state=state or RoleState(version=first, version_ts=self.now, slots={}, preparing_ts=0, unproven=True),
            values=self.input.metrics, troubles=self.input.metrics_errors, changes=self.changes,
            from_release=from_release, pins=self.cluster.volumes, members=self.members, up_to_date=self.up_to_date,
            awaits_majority=self.input.partition.minority_allowed is False,
            deleted_volumes=self.cluster.deleted_volumes, previous_schedule=self.newest,
            operations=self.cluster.volume_operations,
        )  # fmt: skip
        role.state.clock_shift_ms = self.cluster.clock_shift_ms
        if role.state.removed is not None:
            self._list_as_removed(role)
            return
        if before_removal is not None:
            role.state.hosts = before_removal.hosts
            role.state.stores = before_removal.stores
        if state is None:
            if from_release and (problem := takeover_problem(name, self.nodes.values())):
                self.parts[name] = self._empty(role, problem)
                return
            if first not in versions.usable:
                self.parts[name] = self._empty(role, f"version {pin} is missing" if pin else RoleError.NO_VERSION.value)
                return
            role.state.slots = {"a": role.new_slot(first)}
            role.say(f"first version {first}")
        for key, slot in role.state.slots.items():
            # A slot has no declaration if it was made while the role was in roles.yaml.
            if from_release and slot.declaration is None:
                release = versions.usable.get(slot.version) or versions.usable.get(first)
                if release is None:
                    raise ManorError("it is not in roles.yaml, and no release has a valid `role:` section")
                role.state.slots[key] = msgspec.structs.replace(slot, declaration=release.role)
        role.refresh_role()
        recover_ranges(role)
        # This precedes the actions, because no node has stored the runs that they start.
        jobs.confirm(role)
        self.rounds[name] = role

    def _list_as_removed(self, role: RoleRound) -> None:
        self.removed[role.name] = role
        self.parts[role.name] = removed_part(role)

    def apply_actions(self) -> None:
        given = self.input.actions
        for key in sorted(given, key=lambda key: (int(key) if key.isdigit() else 0, key)):
            self.answers[key] = {"ok": False}
            name = found_at(given[key], "role")
            with self.isolated(name) if isinstance(name, str) and name in self.rounds else contextlib.nullcontext():
                self.answers[key] = msgspec.to_builtins(self._respond(name, given[key]))

    def _respond(self, name: object, document: Mapping[str, Any]) -> ActionResult:
        try:
            if not isinstance(name, str):
                raise ActionRefused('an action is an object such as {"role": "site", "action": "restart"}')
            if name == CLUSTER:
                return self._apply_to_cluster(document)
            return ActionResult(message=self._apply_to_role(name, document))
        except operator_actions.HazardsNotAccepted as refused:
            return ActionResult(ok=False, error=str(refused), hazards=refused.hazards)
        except operator_actions.JobIsRunning as refused:
            return ActionResult(ok=False, error=str(refused), running=refused.run_id)
        except operator_actions.Overtaken as refused:
            return ActionResult(ok=False, error=str(refused), overtaken_by=refused.version)
        except ActionRefused as refused:
            return ActionResult(ok=False, error=str(refused))

    def _apply_to_cluster(self, document: Mapping[str, Any]) -> ActionResult:
        action = read_cluster_action(document)
        if isinstance(action, cluster_actions.AllowDomain):
            text = operator_actions.allow_domain(self.cluster, action, self.now)
        elif isinstance(action, cluster_actions.NodeAction):
            text = NodeActions(self.cluster, self.nodes, self.input.outsiders or {}, self.now).apply(action)
        else:
            text = self._apply_to_volume(action)
        if isinstance(action, cluster_actions.CheckVolumeMove):
            volumes = self._volume_actions().check_move(action.volume, action.node)
            has_room = self._volume_actions().has_room(volumes, action.node)
            return ActionResult(message=text, volumes=volumes, has_room=has_room)
        if not isinstance(action, cluster_actions.RenewVolumeLock):
            self._log_action(action, text)
        return ActionResult(message=text)

    def _apply_to_role(self, name: str, document: Mapping[str, Any]) -> str:
        if (on_copy := read_quiet_action(document)) is not None:
            self._require_majority()
            text = self.quiet.apply(on_copy)
            self._log_action(on_copy, text)
            return text
        role = self.rounds.get(name) or self.removed.get(name)
        if role is not None and (earlier := receipts.earlier_response(role.state, document)) is not None:
            return earlier
        if name in self.parts:
            raise ActionRefused(f"`{name}`: {self.parts[name].role['info'].get('error', 'it was removed')}")
        if name not in self.rounds:
            known = ", ".join(f"`{other}`" for other in self.names)
            raise ActionRefused(f"unknown role `{name}`; known are {known}")
        role = self.rounds[name]
        if role.declaration.in_minority == "keep":
            self._require_majority()
        action = read_role_action(document)
        self.quiet.mark_role(role)
        text = operator_actions.apply(role, action)
        receipts.record_response(role.state, document, text)
        if role.state.removed is not None:
            role.state.clock_shift_ms = self.cluster.clock_shift_ms
            self._list_as_removed(self.rounds.pop(name))
            auto_update.link_partners(self.rounds)
        self._log_action(action, text)
        return text

    def _apply_to_volume(self, action: cluster_actions.VolumeAction | cluster_actions.OperationAction) -> str:
        self._require_majority()
        if isinstance(action, cluster_actions.OperationAction):
            return volume_operations.apply(self._coordinator(), action, self.rounds.values())
        # An operation waits for an earlier lock, so its holder must be able to finish.
        if not isinstance(action, cluster_actions.RenewVolumeLock | cluster_actions.UnlockVolume):
            volume_operations.require_idle([action.volume], self.cluster.volume_operations)
        return self._volume_actions().apply(action)

    def _require_majority(self) -> None:
        if not self.majority:
            raise ActionRefused("this side of the partition has no majority; nothing is decided here")

    def _log_action(self, action: Action, text: str) -> None:
        author = f" (by {action.by})" if action.by else ""
        self.changes.append(f"{action.role}: {text}{author}")

    def _coordinator(self) -> Coordinator:
        return volume_operations.make_coordinator(
            self.cluster,
            self.nodes,
            self.rounds,
            self.up_to_date,
            members=self.members,
            now=self.now,
            epoch=self.input.epoch,
        )

    def _volume_actions(self) -> volume_actions.VolumeActions:
        return volume_actions.VolumeActions(
            self.cluster.volumes, self.rounds, self.nodes, self.now, self.cluster.deleted_volumes
        )

    # The roles.

    def evaluate(self) -> None:
        """Advance all roles.

        Each phase runs for all roles before the next, because roles linked by `with` affect each other.
        """
        for name, role in self.rounds.items():
            if not self.majority and role.declaration.in_minority == "keep":
                self.parts[name] = self._as_before(name, None)
        confirm_pins(self.cluster.volumes, self.nodes, self.only_parent, self.members)
        coordinator = self._coordinator()
        coordinator.renew_leases()
        self._volume_actions().update_locks(self.wake)
        self.quiet.delay_swaps(self.newest)
        if self.majority:
            volume_operations.advance(coordinator, self.wake, self._say)
            lift_fences(self.cluster.volumes, self.nodes, self.cluster.volume_operations, self.now, self._say)
        self.quiet.record_commits()
        follow_copies(self.cluster.volumes, self.nodes, self.now, self._say)
        if self.majority:
            replicate_volumes(self.cluster, self.rounds.values(), self.nodes, self.now, self.wake, self._say)
        graph = {name: role.declaration.with_ for name, role in self.rounds.items()}
        dependencies_first = list(graphlib.TopologicalSorter(graph).static_order())
        for phase in (
            release_switch.switch_if_committed,
            backups.advance,
            jobs.forget_ended,
            auto_update.follow_policy,
            auto_update.follow_partners,
            self._follow_updates,
            self._judge_release,
            note_shared_failure,
            self._advance,
            rollout.complete,
            self._follow_updates,
        ):
            self._for_each(dependencies_first, phase)
        self._for_each(self.names, self._place)
        if self.majority:
            pin_node_copies(self.cluster, self.rounds.values(), self.nodes, self.now)
            record_backup_exclusions(self.rounds.values(), self.cluster.volumes)
            self.rebalancer.plan(self.rounds.keys() - self._frozen, self.wake)

    def _for_each(self, names: list[str], phase: Callable[[RoleRound], None]) -> None:
        for name in names:
            if name not in self.parts:
                with self.isolated(name):
                    phase(self.rounds[name])

    def _follow_updates(self, role: RoleRound) -> None:
        follow_data(role)
        follow_updates(role, self.rounds.values())

    def _judge_release(self, role: RoleRound) -> None:
        judge_release(role, self.rounds.values(), self.cluster.died)

    def _advance(self, role: RoleRound) -> None:
        note_databases(role)
        note_listening(role)
        note_stores(role)
        expire_permission(role)
        login_changes.follow_logins(role)
        note_listeners(role)
        undeployed = [name for name in role.declaration.with_ if name not in self.rounds]
        if undeployed and role.state.preparing_ts is not None:
            role.wait = Wait(WaitKind.FIRST_PARTNER, undeployed[0])
        else:
            prepare_first(role)
        self._count(role)
        if role.state.update is not None:
            declared = role.declaration
            rollout.advance(role)
            # After a rollback, the old release's counts apply again.
            if role.declaration is not declared:
                self._count(role)
        elif role.wait is None:
            role.wait = find_stabilization(role)

    def _count(self, role: RoleRound) -> None:
        self.quiet.mark_role(role)
        self.allocator.count(role)

    def _place(self, role: RoleRound) -> None:
        state = role.state
        pin_volumes(
            role,
            self.cluster.volumes,
            self.allocator.room,
            majority=self.majority,
            deleted=self.cluster.deleted_volumes,
            neighbors=self.rounds.values(),
        )
        record_mounts(role, self.cluster.volumes)
        if state.preparing_ts is None:
            jobs.start_due(role)
        placed = self.allocator.place(role)
        record_homes(role)
        login_changes.start_jobs(role)
        # The call records in the role's state whether it has served.
        slots.has_served(role)
        used = {host for by_slot in state.place.values() for counts in by_slot.values() for host in counts}
        state.hosts = sorted({*state.hosts, *used, *(run.host for run in state.runs.values())})
        part = self.parts[role.name] = part_of(role, placed, self.newest, explain=self.explain)
        self._note_unplaced(role.name, part.role["unplaced"])
        for key, why in part.role.get("missing_daemons", {}).items():
            if found_at(self.newest, "roles", role.name, "missing_daemons", key) != why:
                role.say(f"daemon `{key}` is declared, but {why}")

    # Output.

    def _note_unplaced(self, name: str, unplaced: Mapping[str, int]) -> None:
        before = ((self.newest.get("roles") or {}).get(name) or {}).get("unplaced") or {}
        if unplaced != before:
            text = ", ".join(f"{count} of {key}" for key, count in sorted(unplaced.items()))
            self.changes.append(f"{name}: unplaced: {text}" if text else f"{name}: everything is placed")

    def _as_before(self, name: str, error: str | None) -> Part:
        """Return the newest parent's part of the role, unchanged."""
        newest = next((parent for parent in self.parents if parent.state(name) is not None), None)
        data: Mapping[str, Any] = newest.data if newest is not None else {}
        part = dict(
            (data.get("roles") or {}).get(name) or {"template": self.declaration.roles.get(name, Role()).template}
        )
        if error is not None:
            part["info"] = {**(part.get("info") or {}), "error": error}
            if found_at(self.newest, "roles", name, "info", "error") != error:
                self.changes.append(f"{name}: frozen, {error}")
        nodes = {
            host: value["roles"][name]
            for host, value in (data.get("nodes") or {}).items()
            if name in (value.get("roles") or {}) and host in self.nodes
        }
        sandbox = part.get("sandbox")
        images = (data.get("images") or {}).get(sandbox, []) if sandbox else []
        return Part(part, nodes, newest.state(name) if newest is not None else {}, list(images))

    def _empty(self, role: RoleRound, why: str) -> Part:
        declaration = role.declaration
        part: dict[str, Any] = {
            **declaration.vars, "template": declaration.template, "sandbox": role.sandbox, "version": None,
            "versions": [], "unplaced": {}, "info": {"title": declaration.title or role.name, "error": why},
        }  # fmt: skip
        if role.from_release:
            part["declared_by"] = "release"
        if declaration.with_:
            part["with"] = list(declaration.with_)
        if role.releases.bad:
            part["bad_versions"] = dict(role.releases.bad)
        return Part(part, {}, None)

    def finish(self) -> Result:
        nodes: dict[str, Any] = {host: {"roles": {}} for host, node in self.nodes.items() if node.state != "dead"}
        images: dict[str, set[str]] = defaultdict(set)
        for name, part in sorted(self.parts.items()):
            for host, there in sorted(part.nodes.items()):
                if host in nodes:
                    nodes[host]["roles"][name] = there
            if part.images and part.role.get("sandbox"):
                images[part.role["sandbox"]] |= set(part.images)
        busy = self.allocator.busy_hosts()
        update_node_modes(self.cluster, busy, self.now, self._say)
        for mode in self.cluster.modes.values():
            if mode.until_ts is not None:
                self.wake(mode.until_ts)
        self.cluster.released = self._resting_ports()
        if self.budget.left is not None and self.budget.spent:
            self.cluster.moved_ts = self.now
            self.wake(self.now + MASS_DEATH_EVERY_MS)
        state = {name: part.state for name, part in sorted(self.parts.items()) if part.state}
        cap_start_times(self.cluster.volumes, self.now)
        record_epoch(self.cluster.volumes, self._merged_pins, self.input.epoch)
        if cluster := msgspec.to_builtins(self.cluster):
            state[CLUSTER] = cluster
        schedule: dict[str, Any] = {
            "vars": dict(self.declaration.vars),
            "roles": {name: part.role for name, part in sorted(self.parts.items())},
            "nodes": nodes,
            "state": state,
            "query_metrics": dict(sorted(query for part in self.parts.values() for query in part.queries.items())),
            "images": {sandbox: sorted(names) for sandbox, names in sorted(images.items())},
            "jobs": self._jobs(),
        }
        if copies := self.quiet.in_force():
            schedule["quiet"] = {sandbox: copy.source for sandbox, copy in sorted(copies.items())}
        schedule["instances"] = instances_of(schedule, self.input)
        schedule["changes"] = self.changes
        schedule["next_run"] = self.next_run
        reasons = {name: part.reasons for name, part in self.parts.items()} if self.explain else {}
        return Result(schedule=schedule, log="\n".join(self.changes), answers=self.answers, reasons=reasons)

    def _resting_ports(self) -> dict[str, dict[str, int]]:
        found = {}
        for host, ports in self.cluster.released.items():
            if resting := {port: at for port, at in ports.items() if self.now - at < RESTS_MS}:
                found[host] = resting
                self.wake(min(resting.values()) + RESTS_MS)
        return found

    def _jobs(self) -> dict[str, list[dict[str, Any]]]:
        found: dict[str, list[dict[str, Any]]] = {}
        for _, role in sorted(self.rounds.items()):
            for host, runs in jobs.document(role).items():
                found.setdefault(host, []).extend(runs)
            for host, job in login_changes.list_jobs(role):
                found.setdefault(host, []).append(job)
        return dict(sorted(found.items()))
