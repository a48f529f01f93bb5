"""Decide what taking nodes out of a cluster needs, and what it risks. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from manor.config.findings import Finding, Severity
from manor.deploy.provision.errors import SetupFailed
from manor.model.responses import NodeInfo
from manor.model.views.protection import protection_of
from manor.model.volumes.pin import VolumePin


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The nodes and volumes, as the leader or a survivor sees them. Methods raise SetupFailed."""

    nodes: Mapping[str, NodeInfo]
    pins: Mapping[str, VolumePin]

    @property
    def running(self) -> set[str]:
        return {name for name, node in self.nodes.items() if node.state in ("alive", "unmanaged")}

    @property
    def has_majority(self) -> bool:
        return 2 * len(self.running) > len(self.nodes)

    @property
    def storage_nodes(self) -> set[str]:
        reports = (self.nodes[name].report for name in self.running)
        return {name for report in reports if report and report.storage for name in report.storage.servers}

    def require_no_storage(self, name: str) -> None:
        if name in self.storage_nodes:
            others = " ".join(f"--node {other}" for other in sorted(self.storage_nodes - {name}))
            raise SetupFailed(
                f"{name} has a copy of the replicated volumes; first give that to another node with "
                f"`manor storage enable {others} --node NEW --device DEVICE`, or run `manor storage disable`"
            )

    def volumes_on(self, name: str) -> list[str]:
        return sorted(key for key, pin in self.pins.items() if pin.host == name)

    def unpinned_on(self, name: str) -> list[str]:
        """Return the node's volumes that no other node can take over, such as those of `per-node` daemons."""
        report = self.nodes[name].report
        sandboxes = {} if report is None else report.sandboxes
        keys = {f"{sandbox}/{volume}" for sandbox, facts in sandboxes.items() for volume in facts.volumes or ()}
        return sorted(keys - self.pins.keys())

    def require_majority_without(self, names: Collection[str]) -> None:
        rest = self.nodes.keys() - set(names)
        if 2 * len(rest & self.running) <= len(rest):
            down = " ".join(sorted(self.nodes.keys() - self.running))
            raise SetupFailed(
                f"without {', '.join(names)}, too few nodes would be running to elect a leader; "
                f"start those that are down, or give them up with `manor node forget {down}`"
            )

    def require_active_successor(self, name: str) -> None:
        """Refuse if no active node could take over the node's instances.

        A node is drained only once others run its instances.
        """
        others = sorted(self.running - {name})
        if self.nodes[name].instances and others and all(self.nodes[other].mode.mode != "active" for other in others):
            raise SetupFailed(
                f"no active node could take over the instances of {name}; run `manor node activate {others[0]}` first"
            )

    def require_no_last_backup(self, name: str) -> None:
        """Refuse if the node has the newest backup of a lost volume, because removal deletes its backups."""
        for key, pin in sorted(self.pins.items()):
            newest_ts = protection_of(pin, self.running | {name}).full_backup_ts
            left_ts = protection_of(pin, self.running - {name}).full_backup_ts
            if left_ts != newest_ts and not self._has_copy(pin.host, key):
                which = "only" if left_ts is None else "newest"
                raise SetupFailed(
                    f"{name} has the {which} backup of volume {key}, which is lost on {pin.host}; "
                    f"restore it first, starting with `manor volumes save {key} --last-backup`"
                )

    def move_targets(self, name: str, keys: Collection[str]) -> list[str]:
        """Return the nodes that could take these volumes of one sandbox from `name`.

        Those with the sandbox's other volumes come first, then those with the most free disk.
        """
        sandbox = min(keys).partition("/")[0]
        homes = {pin.host for key, pin in self.pins.items() if key.startswith(f"{sandbox}/") and not pin.is_movable}

        def free_gib(host: str) -> int:
            report = self.nodes[host].report
            facts = None if report is None else report.sandboxes.get(sandbox)
            return 0 if facts is None else facts.free_gib

        targets = [
            host
            for host, node in sorted(self.nodes.items())
            if host != name
            and (node.state, node.mode.mode) == ("alive", "active")
            and not any(self._has_copy(host, key) for key in keys)
        ]
        return sorted(targets, key=lambda host: (host in homes, free_gib(host)), reverse=True)

    def risks_of_forgetting(self, names: Collection[str]) -> list[Finding]:
        """Return the risks of forgetting these nodes. A script needs `--yes` to accept a hazard.

        Refuses nodes that are running, and a set of nodes that would not restore the majority.
        """
        if running := sorted(self.running.intersection(names)):
            raise SetupFailed(f"{running[0]} is running; use `manor node remove {running[0]}`")
        self.require_majority_without(names)
        loss = "its services wait until you restore a backup, and writes since that backup are lost"
        risks = [
            Finding(Severity.HAZARD, f"volume {key} is on {name}: {loss}")
            for name in names
            for key in self.volumes_on(name)
            if not self.pins[key].is_movable
        ]
        for name in sorted(self.storage_nodes.intersection(names)):
            remedy = "replace it with `manor storage enable` afterwards"
            risks.append(Finding(Severity.WARNING, f"{name} has a copy of the replicated volumes", remedy=remedy))
        if not self.has_majority:
            lost, could_lead = ", ".join(names), 2 * (len(self.nodes) - len(self.running)) > len(self.nodes)
            text = (
                f"the cluster has lost its majority, and {', '.join(sorted(self.running))} will go on without {lost}; "
                "a node that is only cut off keeps running its containers, so make sure that it is off"
            )
            if could_lead:
                text += "; recent deployments and volume moves that only the lost nodes stored are undone"
            risks.append(Finding(Severity.HAZARD if could_lead else Severity.WARNING, text))
        return risks

    def _has_copy(self, host: str, key: str) -> bool:
        sandbox, _, volume = key.partition("/")
        report = self.nodes[host].report if host in self.running else None
        facts = None if report is None else report.sandboxes.get(sandbox)
        return facts is not None and volume in (facts.volumes or ())
