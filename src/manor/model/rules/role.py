"""One role during one round: its declaration, releases and state, and queries about its reported instances."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from manor.model.declaration import OF_THE_ROLE, Daemon, Role
from manor.model.names import name_instance
from manor.model.release import ReleaseSpec, ServiceRecord
from manor.model.reports import Instance
from manor.model.responses import Phase, QuietInfo
from manor.model.role_state import RoleState, Setup, Slot
from manor.model.rules.compose_names import is_compose_service
from manor.model.rules.nodes import COMPLETED, READY, Node
from manor.model.rules.releases import declared_role, for_older_clients
from manor.model.rules.waits import Wait
from manor.model.versions import Versions
from manor.model.volumes.operation import Operation
from manor.model.volumes.pin import VolumePin

# After a crash, an instance counts as available only at the end of a stabilization window, which grows with restarts.
_WINDOW_PER_RESTART_MS: Final = 3_000
_WINDOW_RESTARTS_MAX: Final = 4

# The first window is capped, because one late crash may only be a wait for a database that has timed out.
_FIRST_WINDOW_MAX_MS: Final = 30_000
_NO_RELEASE: Final = ReleaseSpec()


@dataclass(slots=True)
class RoleRound:
    """A role's working data; discarded at the end of the round.

    Attributes:
        wake: requests another round at a time, in ms.
        values, troubles: results and errors of the metric queries, by name.
    """

    name: str
    role: Role
    releases: Versions
    state: RoleState
    nodes: Mapping[str, Node]
    now: int
    wake: Callable[[int], None]
    values: Mapping[str, list[dict[str, Any]]]
    troubles: Mapping[str, str]
    changes: list[str] = field(default_factory=list)

    # A daemon's instance count is in `wanted`, or by node in `hosts` if it is `per-node`. `why` explains the count.
    wanted: dict[str, int] = field(default_factory=dict)
    hosts: dict[str, dict[str, int]] = field(default_factory=dict)
    why: dict[str, str] = field(default_factory=dict)
    # The count of these daemons is 0 until they may start.
    held_back: set[str] = field(default_factory=set, kw_only=True)
    quiet: QuietInfo | None = field(default=None, kw_only=True)

    wait: Wait | None = None
    # This has the next due time of each command.
    next_runs: dict[str, int] = field(default_factory=dict)
    # If this is true, `role` comes from the releases in the slots instead of roles.yaml.
    from_release: bool = False
    # Partners are the roles linked by `with`. An update is `complete` when it waits only for theirs.
    partners: list[RoleRound] = field(default_factory=list, repr=False, compare=False)
    complete: bool = False
    # These are the pins and the volume operations of the whole cluster.
    pins: dict[str, VolumePin] = field(default_factory=dict)
    operations: Mapping[str, Operation] = field(default_factory=dict, kw_only=True)

    # The generation at which each of these volumes was deleted.
    deleted_volumes: Mapping[str, int] = field(default_factory=dict, kw_only=True)
    # This says why each of these volumes has no node yet.
    unpinned: dict[str, str] = field(default_factory=dict)
    # This counts the members of the cluster.
    members: int = 1
    # These nodes have stored the previous schedule.
    up_to_date: frozenset[str] = frozenset()

    # Whether a majority must store a job before it starts. That is off where a minority may lead.
    awaits_majority: bool = False
    previous_schedule: Mapping[str, Any] = field(default_factory=dict, repr=False, kw_only=True)

    @property
    def declaration(self) -> Role:
        """The field `role`, under a name that tells it apart from the `RoleRound` itself."""
        return self.role

    @property
    def waits_for(self) -> str | None:
        """The wait as prose for people."""
        return None if self.wait is None else self.wait.describe(self.name)

    @property
    def sandbox(self) -> str | None:
        return self.name if self.role.sandbox == OF_THE_ROLE else self.role.sandbox

    @property
    def incoming_version(self) -> str | None:
        """Return the other version that an update is moving forward to, if there is one."""
        update = self.state.update
        if update is None or update.phase is Phase.REVERTING:
            return None
        target = self.state.slots[update.target].version
        return None if target == self.state.slots[update.source].version else target

    @property
    def is_leaving_bad_release(self) -> bool:
        """Return whether a watch is rolling back.

        The old release is known to work, and every second costs requests.
        """
        return self.state.watch is not None and self.state.watch.is_rolling_back

    @property
    def candidate_slot(self) -> str | None:
        """Return the slot whose instances have yet to show that they work. The target of a rollback has done so."""
        update = self.state.update
        if update is None:
            return self.state.slot if self.state.unproven else None
        return None if update.rollback else update.target

    def is_kept_quiet(self, name: str) -> bool:
        """Return whether a daemon or scheduled job stays stopped because the role is a quiet copy."""
        return self.quiet is not None and name in self.quiet.stopped

    def say(self, text: str) -> None:
        self.changes.append(f"{self.name}: {text}")

    def load(self, name: str) -> float | None:
        """Return the sum of a query's elements; None if there is no answer."""
        samples = self.values.get(f"{self.name}.{name}")
        return None if not samples else float(sum(sample["value"] for sample in samples))

    def total(self, daemon: str) -> int:
        return sum(self.hosts[daemon].values()) if daemon in self.hosts else self.wanted[daemon]

    def new_slot(self, version: str) -> Slot:
        """Return what instances of a version would be started with now; as before, if its release file is gone."""
        known = next((slot for slot in self.state.slots.values() if slot.version == version), None)
        if version not in self.releases.usable and known is not None:
            return known
        release = self.releases.usable[version]
        role = declared_role(release.role, release.daemons, release.commands) if self.from_release else self.role
        daemons = {
            key: daemon_setup(release.daemons[key], one) for key, one in role.daemons.items() if key in release.daemons
        }
        commands = {
            key: Setup(
                image=one.image,
                config=one.config or "",
                variables=role.commands[key].variables,
                volumes=sorted(one.named_volumes),
                shipped_volumes=sorted(one.shipped_volumes),
            )
            for key, one in release.commands.items()
            if key in role.commands
        }
        declaration = for_older_clients(release.role) if self.from_release else None
        return Slot(version=version, daemons=daemons, commands=commands, declaration=declaration)

    def role_of(self, slot: Slot) -> Role:
        """Return the declaration that applies to a slot's instances."""
        if not self.from_release:
            return self.role
        declaration = slot.declaration
        release = self.releases.usable.get(slot.version)
        if release is not None and release.role != declaration and for_older_clients(release.role) == declaration:
            declaration = release.role
        return declared_role(declaration, slot.daemons, slot.commands)

    def refresh_role(self) -> None:
        """Take the declaration from the release that is being rolled out. Call it after the slots have changed.

        Daemons that only the outgoing release has stay declared until the update ends.
        """
        if not self.from_release:
            return
        state, update = self.state, self.state.update
        self.role = self.role_of(state.slots[state.slot if update is None else update.growing])
        if update is not None:
            outgoing = self.role_of(state.slots[update.shrinking])
            self.role = msgspec.structs.replace(
                self.role,
                daemons=outgoing.daemons | self.role.daemons,
                # An update is undone by its own strategy.
                update=outgoing.update if update.phase is Phase.REVERTING else self.role.update,
            )

    def suffix(self, daemon: str, slot: str) -> str:
        """Return `a` or `b`, the end of the daemon's entry name. An unchanged daemon keeps it from slot to slot."""
        # A slot is missing once it has been dropped.
        if slot not in self.state.slots:
            return other_slot(self.suffix(daemon, self.state.slot))
        return self.state.slots[slot].suffixes.get(daemon, slot)

    def is_unchanged(self, daemon: str) -> bool:
        """Return whether both slots share the daemon's instances, so that the update does not restart them."""
        slots = [name for name, slot in self.state.slots.items() if daemon in slot.daemons]
        return len(slots) == 2 and self.suffix(daemon, slots[0]) == self.suffix(daemon, slots[1])

    def release_in(self, slot: str) -> ReleaseSpec:
        """Return a slot's release, or an empty one if its file is gone or invalid."""
        return self.releases.usable.get(self.state.slots[slot].version, _NO_RELEASE)

    def container_format(self, slot: str) -> int:
        return self.release_in(slot).container_format

    def is_setup_release(self, version: str) -> bool:
        """Return whether `manor run` made it, before the first deployment."""
        release = self.releases.usable.get(version)
        return release is not None and release.setup_services is not None

    def can_run(self, node: Node, image: str) -> bool:
        """Return whether the image is for the node's architecture."""
        return node.can_run(self.releases.architectures.get(image))

    def can_run_daemon(self, node: Node, daemon: str) -> bool:
        """Return whether that is so for the daemon's image in every slot."""
        setups = (slot.daemons.get(daemon) for slot in self.state.slots.values())
        return all(self.can_run(node, setup.image) for setup in setups if setup is not None)

    def changed_daemons(self, slot: str) -> list[str]:
        return [daemon for daemon in sorted(self.state.slots[slot].daemons) if not self.is_unchanged(daemon)]

    def entry(self, daemon: str, slot: str, index: int | None = None) -> str:
        """Return the name of the lithos entry."""
        name = f"{daemon}-{self.suffix(daemon, slot)}"
        return name if index is None else f"{name}-{index}"

    def placed(self, daemon: str, slot: str, *, in_maintenance: bool = False) -> dict[str, int]:
        """Return the instances per host, without the nodes in maintenance or on those alone."""
        counts = self.state.place.get(daemon, {}).get(slot, {})
        return {host: count for host, count in counts.items() if self.is_in_maintenance(host) == in_maintenance}

    def is_in_maintenance(self, host: str) -> bool:
        """Return whether a node is in maintenance. It then keeps its part of the schedule, and is otherwise ignored."""
        node = self.nodes.get(host)
        return node is not None and node.mode == "maintenance" and node.state != "dead"

    def is_serving(self, daemon: str, slot: str) -> bool:
        return self.ready(daemon, slot, self.placed(daemon, slot), any_age=True) > 0

    def is_down(self, daemon: str) -> bool:
        """Return whether a daemon has no ready instance of any version."""
        return not any(self.is_serving(daemon, slot) for slot in self.state.slots)

    def ready(
        self,
        daemon: str,
        slot: str,
        hosts: Mapping[str, int],
        *,
        since: int = 0,
        any_age: bool = False,
        age_ms: int = 0,
    ) -> int:
        """Return how many of the placed instances have served for `min-age`, by the nodes' reports.

        Args:
            since: on nodes without lithos, which report no instances, they count from this moment.
            age_ms: count only instances that have each served this long, whatever `min-age` is.
        """
        min_age = 0 if any_age or self.is_leaving_bad_release else int(self.role.update.min_age * 1000)
        min_age = age_ms or min_age
        setup = self.state.slots[slot].daemons.get(daemon)
        total = of_any_age = 0
        for host, count in hosts.items():
            node = self.nodes.get(host)
            if node is None or node.state == "dead" or setup is None or not node.reported:
                continue
            if self.sandbox is None or node.instances is None:
                total += count if self._is_old(since, min_age) else 0
                continue
            for name in self.instance_names(daemon, slot, host, count):
                instance = node.instances.get(f"{self.sandbox}/{name}")
                if (
                    instance is not None
                    and instance.state in (READY, COMPLETED)
                    and instance.image in ("", setup.image)
                ):
                    if min_age and not age_ms and self.is_stabilizing(daemon, slot, instance):
                        continue
                    total += self._is_old(instance.since, min_age)
                    of_any_age += 1
        if age_ms:
            return total
        return of_any_age if 0 < total < of_any_age and self._needs_min_age_once(daemon, slot) else total

    def is_stabilizing(self, daemon: str, slot: str, instance: Instance) -> bool:
        """Return whether a new instance has crashed, and has yet to run clearly longer than it did then."""
        crashed_after_ms = instance.crashed_after_ms
        if not crashed_after_ms or instance.state != READY or slot != self.candidate_slot:
            return False
        process = self.daemon_record(daemon, slot)
        if process is None or process.named_ports is None:
            return False
        restarts = min(instance.restarts, _WINDOW_RESTARTS_MAX)
        window_ms = crashed_after_ms * 3 // 2 + restarts * _WINDOW_PER_RESTART_MS
        if restarts <= 1:
            window_ms = min(window_ms, _FIRST_WINDOW_MAX_MS)
        return not self._is_old(instance.since, window_ms)

    def _needs_min_age_once(self, daemon: str, slot: str) -> bool:
        process = self.daemon_record(daemon, slot)
        return process is not None and process.min_age_once

    def daemon_record(self, daemon: str, slot: str) -> ServiceRecord | None:
        """Return the daemon's entry in the slot's release, if releases declare the role."""
        return self.release_in(slot).daemons.get(daemon) if self.from_release else None

    def lingering(self, daemon: str, slot: str, host: str | None = None) -> int:
        """Count a slot's instances that still run or are stopping. A node that has not reported yet may have one."""
        pattern = self._instance_pattern([daemon], slot)
        hosts = self.state.hosts if host is None else [host]
        return sum(
            sum(pattern.fullmatch(name) is not None for name in node.instances or ())
            if node.reported
            else node.state != "unmanaged"
            for node in map(self.nodes.get, hosts)
            if node is not None and node.state != "dead" and node.mode != "maintenance"
        )

    def is_draining(self, daemon: str, slot: str) -> bool:
        """Return whether a retired instance of the slot still finishes its requests. lithos limits that time."""
        return any(not instance.drained for instance in self.stopping_instances(daemon, slot))

    def stopping_instances(self, daemon: str, slot: str) -> list[Instance]:
        """Return those under the slot's names, which may be left from an earlier release in that slot."""
        pattern = self._instance_pattern([daemon], slot)
        nodes = (node for node in map(self.nodes.get, self.state.hosts) if node is not None and node.state == "alive")
        return [
            instance
            for node in nodes
            for name, instance in (node.instances or {}).items()
            if instance.state == "stopping" and pattern.fullmatch(name)
        ]

    def has_failing_predecessor(self, daemon: str, slot: str) -> bool:
        """Return whether a live node reports an error for this entry, but with another image than the slot's."""
        pattern = self._instance_pattern([daemon], slot)
        image = self.state.slots[slot].daemons[daemon].image
        return any(
            instance.error and instance.image not in ("", image) and pattern.fullmatch(name)
            for node in map(self.nodes.get, self.state.hosts)
            if node is not None and node.state == "alive"
            for name, instance in (node.instances or {}).items()
        )

    def _instance_pattern(self, daemons: list[str], slot: str) -> re.Pattern[str]:
        entries = "|".join(re.escape(f"{self.sandbox}/{self.entry(daemon, slot)}") for daemon in daemons)
        return re.compile(rf"({entries})(-[0-9]+)?\.[0-9]+")

    def failing_entries(self, slot: str) -> list[str]:
        """Return the slot's new entries for which a node reports an error; all new ones if there is none."""
        daemons = self.changed_daemons(slot)
        failing = [
            name for node in self.nodes.values() for name, instance in (node.instances or {}).items() if instance.error
        ]
        found = [daemon for daemon in daemons if any(map(self._instance_pattern([daemon], slot).fullmatch, failing))]
        return [self.entry(daemon, slot) for daemon in found or daemons]

    def trouble(self, slot: str) -> str | None:
        """Return why the slot's instances fail to start, as reported by a node; or else which one is not ready."""
        pattern = self._instance_pattern(self.changed_daemons(slot), slot)
        for host, node in self.nodes.items():
            errors = [node.roles[self.name].error] if self.name in node.roles else []
            errors += [instance.error for name, instance in (node.instances or {}).items() if pattern.fullmatch(name)]
            if node.state != "dead" and (text := next(filter(None, errors), None)):
                return f"{host}: {text}"
        return next(self._unready(slot), None)

    def _unready(self, slot: str) -> Iterator[str]:
        for daemon in self.changed_daemons(slot) if self.sandbox is not None else ():
            for host, count in self.placed(daemon, slot).items():
                if (node := self.nodes.get(host)) is None or node.instances is None:
                    continue
                for name in self.instance_names(daemon, slot, host, count):
                    instance = node.instances.get(f"{self.sandbox}/{name}")
                    if instance is None or instance.state not in (READY, COMPLETED):
                        yield f"{host}: {name_instance(name)} is {instance.state if instance else 'pending'}"

    def _is_old(self, since: int, min_age: int) -> bool:
        if self.now - since >= min_age:
            return True
        self.wake(since + min_age)
        return False

    def keeps_layers(self, daemon: str) -> bool:
        """Return whether what the daemon's instances write outside volumes outlives their containers."""
        setups = (slot.daemons.get(daemon) for slot in self.state.slots.values())
        return any(setup is not None and is_compose_service(self.name, daemon, setup) for setup in setups)

    def hands_layers_over(self, daemon: str) -> bool:
        """Return whether the daemon is replaced although its container is the same, so that it keeps its layers."""
        if len(self.state.slots) != 2 or not self.keeps_layers(daemon) or self.is_unchanged(daemon):
            return False
        one, other = (slot.daemons.get(daemon) for slot in self.state.slots.values())
        return one is not None and other is not None and _layer_pool(one) == _layer_pool(other)

    def first_index(self, daemon: str, slot: str, host: str) -> int:
        """Return the lowest index of a slot's instances on a node.

        New instances start at 0. So a restart stops the old ones from there too, and each layer keeps its index.
        """
        if slot != self.state.slot or not self.hands_layers_over(daemon):
            return 0
        replaced = self.state.place.get(daemon, {}).get(other_slot(slot), {}).get(host, 0)
        return replaced + self.state.vacancies.get(daemon, {}).get(host, 0)

    def instance_names(self, daemon: str, slot: str, host: str, count: int) -> list[str]:
        indexes = self.state.ports.get(daemon, {}).get(slot, {}).get(host)
        entry = self.entry(daemon, slot)
        if indexes is None:
            first = self.first_index(daemon, slot, host)
            return [f"{entry}.{number}" for number in range(first, first + count)]
        return [f"{entry}-{index}.0" for index in indexes]


def other_slot(slot: str) -> str:
    return "b" if slot == "a" else "a"


def _layer_pool(setup: Setup) -> tuple[str, str, dict[str, str]]:
    """Return what lithos names a pool of layers after; see `ProcessEntry.layer_pool`."""
    return setup.layer_key or setup.image, setup.config, setup.variables


def daemon_setup(process: ServiceRecord, daemon: Daemon) -> Setup:
    """Return what a daemon's instances start with. An update replaces them if this or the placement changes."""
    needs = daemon.resources or process.resources
    return Setup(
        image=process.image,
        config=process.config or "",
        variables=daemon.variables,
        ports=dict(daemon.ports),
        cpu=needs.cpu,
        memory=needs.memory,
        volumes=sorted({*process.named_volumes, *daemon.volumes}),
        shipped_volumes=sorted(process.shipped_volumes),
        exposed_ports=list(process.exposed_ports),
        layer_key=None if process.layer_key == process.image else process.layer_key,
    )
