"""One role in one round: its declaration, versions and state beside what can be seen of its instances."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from manor.verwalter.scheduler.roles.declaration import OF_THE_ROLE, Daemon, Role
from manor.verwalter.scheduler.roles.nodes import READY, Node
from manor.verwalter.scheduler.roles.state import RoleState, Setup, Slot
from manor.verwalter.scheduler.versions import Versions


@dataclass(slots=True)
class RoleRound:
    """The working table of a role; discarded at the end of the round.

    Attributes:
        wake: asks for a round at a moment, ms.
        values, troubles: of `query_metrics` in this round, by the names this role gave its queries.
    """

    name: str
    role: Role
    versions: Versions
    state: RoleState
    nodes: Mapping[str, Node]
    now: int
    wake: Callable[[int], None]
    values: Mapping[str, list[dict[str, Any]]]
    troubles: Mapping[str, str]
    changes: list[str] = field(default_factory=list)
    wanted: dict[str, int] = field(default_factory=dict)  # of daemons whose instances are counted in the cluster
    hosts: dict[str, dict[str, int]] = field(default_factory=dict)  # of daemons with so many on each node
    why: dict[str, str] = field(default_factory=dict)  # daemon -> why so many
    waits_for: str | None = None  # what the update stands still for

    @property
    def sandbox(self) -> str | None:
        return self.name if self.role.sandbox == OF_THE_ROLE else self.role.sandbox

    def say(self, text: str) -> None:
        self.changes.append(f"{self.name}: {text}")

    def load(self, name: str) -> float | None:
        """The sum of a query's elements; None if there is no answer."""
        samples = self.values.get(f"{self.name}.{name}")
        return None if not samples else float(sum(sample["value"] for sample in samples))

    def total(self, daemon: str) -> int:
        return sum(self.hosts[daemon].values()) if daemon in self.hosts else self.wanted[daemon]

    def new_slot(self, version: str) -> Slot:
        """What instances of a version are started with now; as before, if its metadata are gone."""
        known = next((slot for slot in self.state.slots.values() if slot.version == version), None)
        if version not in self.versions.usable and known is not None:
            return known
        found = self.versions.usable[version]
        daemons = {
            key: _setup(found.daemons[key], daemon) for key, daemon in self.role.daemons.items() if key in found.daemons
        }
        commands = {
            key: Setup(image=found.commands[key].image, config=found.commands[key].config, variables=command.variables)
            for key, command in self.role.commands.items()
            if key in found.commands
        }
        return Slot(version=version, daemons=daemons, commands=commands)

    def entry(self, daemon: str, slot: str, index: int | None = None) -> str:
        """The name of the lithos entry."""
        return f"{daemon}-{slot}" if index is None else f"{daemon}-{slot}-{index}"

    def placed(self, daemon: str, slot: str, *, in_maintenance: bool = False) -> dict[str, int]:
        """Host name -> instances, without nodes in maintenance; or on those alone."""
        counts = self.state.place.get(daemon, {}).get(slot, {})
        return {host: count for host, count in counts.items() if self.is_in_maintenance(host) == in_maintenance}

    def is_in_maintenance(self, host: str) -> bool:
        """Then its part of the schedule is repeated, and it counts for nothing else."""
        node = self.nodes.get(host)
        return node is not None and node.mode == "maintenance" and node.state != "dead"

    def ready(self, daemon: str, slot: str, hosts: Mapping[str, int], *, since: int = 0) -> int:
        """How many of the placed instances have served for `min-age`, by the nodes' reports.

        Args:
            since: on nodes without lithos, which report no instances, they count from this moment.
        """
        min_age = int(self.role.update.min_age * 1000)
        setup = self.state.slots[slot].daemons.get(daemon)
        total = 0
        for host, count in hosts.items():
            node = self.nodes.get(host)
            if node is None or node.state == "dead" or setup is None or not node.reported:
                continue
            if self.sandbox is None or node.instances is None:
                total += count if self._is_old(since, min_age) else 0
                continue
            for name in self._names(daemon, slot, host, count):
                one = node.instances.get(f"{self.sandbox}/{name}")
                if one is not None and one["state"] == READY and one["image"] in ("", setup.image):
                    total += self._is_old(one["since"], min_age)
        return total

    def lingering(self, daemon: str, slot: str) -> int:
        """Instances of a slot that nodes still report, whatever is wanted."""
        prefix = f"{self.sandbox}/{daemon}-{slot}"
        return sum(
            name.startswith((f"{prefix}.", f"{prefix}-"))
            for node in self.nodes.values()
            if node.state != "dead"
            for name in node.instances or ()
        )

    def trouble(self, slot: str) -> str | None:
        """Why instances of the slot do not start, as a node says."""
        prefixes = [f"{self.sandbox}/{daemon}-{slot}" for daemon in self.state.slots[slot].daemons]
        entries = tuple(f"{prefix}{end}" for prefix in prefixes for end in ".-")
        for host, node in self.nodes.items():
            said = [(node.roles.get(self.name) or {}).get("error")]
            said += [one.get("error") for name, one in (node.instances or {}).items() if name.startswith(entries)]
            if node.state != "dead" and (text := next(filter(None, said), None)):
                return f"{host}: {text}"
        return None

    def _is_old(self, since: int, min_age: int) -> bool:
        if self.now - since >= min_age:
            return True
        self.wake(since + min_age)
        return False

    def _names(self, daemon: str, slot: str, host: str, count: int) -> list[str]:
        indexes = self.state.ports.get(daemon, {}).get(slot, {}).get(host)
        if indexes is None:
            return [f"{daemon}-{slot}.{number}" for number in range(count)]
        return [f"{daemon}-{slot}-{index}.0" for index in indexes]


def _setup(process: Any, daemon: Daemon) -> Setup:
    needs = daemon.resources or process.resources
    return Setup(
        image=process.image, config=process.config, variables=daemon.variables, cpu=needs.cpu, memory=needs.memory
    )
