"""The parts of node reports as documents, which is how released programs pass them to the rules and read them back."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

import msgspec

from manor.compatibility.retired.shared_dict import SharedDict
from manor.model.data_observation import DataObservation
from manor.model.declaration import Declaration
from manor.model.ingress.status import IngressStatus
from manor.model.reports import CommandContainer, InputReport, Instance, Job, NodeReport, RoleReport, Sandbox
from manor.model.role_state import ClusterState, Mode, Parent, RoleState
from manor.model.round_input import InputNode, RoundInput, salvage
from manor.model.rules.nodes import Node, resolve_nodes
from manor.model.rules.role import RoleRound
from manor.model.rules.starts import instance_reports
from manor.volumes.operation import Progress
from manor.volumes.pin import ContinuousBackup, OffSiteBackup


class _Document(dict[str, Any]):
    """A dict for the released program, with the attributes of its struct for the rules."""

    struct: type[msgspec.Struct]

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name == "struct":
            raise AttributeError(name)
        return getattr(salvage(dict(self), self.struct), name)


def _part(struct: type[msgspec.Struct], part: Any) -> Any:
    if isinstance(part, msgspec.Struct | _Document):
        return part
    document = _Document(part or {})
    document.struct = struct
    return document


def _parts(struct: type[msgspec.Struct], parts: Any) -> Any:
    if not parts or isinstance(next(iter(parts.values())), msgspec.Struct | _Document):
        return parts
    return {name: _part(struct, part) for name, part in parts.items()}


instance = partial(_part, Instance)
ingress = partial(_part, IngressStatus)
no_ingress = partial(ingress, {})
commands = partial(_parts, CommandContainer)
continuous_backups = partial(_parts, ContinuousBackup)
data_observations = partial(_parts, DataObservation)
instances = partial(_parts, Instance)
jobs = partial(_parts, Job)
off_site_backups = partial(_parts, OffSiteBackup)
roles = partial(_parts, RoleReport)
sandboxes = partial(_parts, Sandbox)
volume_operations = partial(_parts, Progress)


def read_nodes(
    declaration: Declaration, nodes: Mapping[str, Any], modes: Mapping[str, Mode], now: int
) -> dict[str, Node]:
    """Return the input's `nodes`, with the declaration's facts laid over the nodes' own; by host name, in order."""
    resolved = resolve_nodes(declaration, salvage(nodes, dict[str, InputNode]), modes, now)
    return {host: _with_documents(node, nodes[host].get("report") or {}) for host, node in resolved.items()}


def _with_documents(node: Node, report: Mapping[str, Any]) -> Node:
    backups = report.get("backups") or {}
    return msgspec.structs.replace(
        node,
        reported=bool(report),
        commands=commands(report.get("commands") or {}),
        continuous_backups=continuous_backups(backups.get("continuous", {})),
        data_observations=data_observations(report.get("data_observations")),
        ingress=ingress(report.get("ingress")),
        instances=instances(report.get("instances") if report else {}),
        jobs=jobs(report.get("jobs") or {}),
        off_site_backups=off_site_backups(backups.get("newest", {})),
        roles=roles(report.get("roles") or {}),
        sandboxes=sandboxes(report.get("sandboxes") or {}),
        volume_operations=volume_operations(report.get("volume_operations") or {}),
    )


class _VolumeFacts:
    """Any object that fits the released `NodeFacts`, with structs for its documents."""

    TYPES: Mapping[str, Any] = {
        "sandboxes": dict[str, Sandbox],
        "instances": dict[str, Instance] | None,
        "off_site_backups": dict[str, OffSiteBackup],
        "continuous_backups": dict[str, ContinuousBackup],
    }

    def __init__(self, node: object) -> None:
        self._node = node
        self.voided_backups = getattr(node, "voided_backups", {})

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._node, name)
        return salvage(value, self.TYPES[name]) if name in self.TYPES else value


def as_volume_facts(node: object) -> object:
    samples = (next(iter(parts.values())) for name in _VolumeFacts.TYPES if (parts := getattr(node, name, None)))
    lacks_member = hasattr(node, "off_site_backups") and not hasattr(node, "voided_backups")
    is_current = not lacks_member and all(isinstance(sample, msgspec.Struct) for sample in samples)
    return node if is_current else _VolumeFacts(node)


def as_volume_facts_by_host(nodes: Mapping[str, object]) -> Mapping[str, object]:
    converted = {host: as_volume_facts(node) for host, node in nodes.items()}
    return nodes if all(converted[host] is node for host, node in nodes.items()) else converted


def as_input(document: RoundInput | Mapping[str, Any]) -> RoundInput:
    if isinstance(document, RoundInput):
        return document
    required = {key: document.get(key) or {} for key in ("nodes", "partition")}
    return salvage({**document, **required}, RoundInput)


def as_member(node: object) -> InputNode:
    return node if isinstance(node, InputNode) else salvage(node, InputNode)


def as_members(nodes: Mapping[str, Any]) -> Mapping[str, InputNode]:
    return (
        nodes if all(isinstance(node, InputNode) for node in nodes.values()) else salvage(nodes, dict[str, InputNode])
    )


def as_listed_members(nodes: Mapping[str, Any]) -> Mapping[str, InputNode]:
    """Convert with the defaults of `NodeInfo`: a node is alive, and too old for the fields that its report lacks."""
    if all(isinstance(node, InputNode) for node in nodes.values()):
        return nodes
    reports = {host: node.get("report") and salvage(node["report"], NodeReport) for host, node in nodes.items()}
    return {
        host: as_member({"state": "alive", **node, "report": msgspec.to_builtins(reports[host])})
        for host, node in nodes.items()
    }


def _get_reports(reports: Any) -> Any:
    current = reports.latest
    if not isinstance(current, SharedDict):
        _set_reports(reports, {})
        reports.latest.update(current)
    return reports.latest.released


def _set_reports(reports: Any, documents: dict[str, Any]) -> None:
    reports.latest = SharedDict(documents, partial(salvage, into=InputReport), msgspec.to_builtins)


by_id = property(_get_reports, _set_reports)


def reported_instances(this: RoleRound, daemon: str, slot: str) -> Iterator[tuple[str, Mapping[str, Any]]]:
    for host, report in instance_reports(this, daemon, slot):
        yield host, msgspec.to_builtins(report)


def machine_labels(machine: Mapping[str, Any]) -> dict[str, str]:
    return InputReport(machine=dict(machine)).labels


def read_parents(document: Mapping[str, Any]) -> list[Parent]:
    return as_input(document).sorted_parents()


def plain(state: RoleState | ClusterState) -> dict[str, Any]:
    return dict(msgspec.to_builtins(state))
