"""The parts of node reports as documents, which is how released programs pass them to the rules and read them back."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec

from manor.model.data_observation import DataObservation
from manor.model.declaration import Declaration
from manor.model.ingress.status import IngressStatus
from manor.model.reports import CommandContainer, Instance, Job, RoleReport, Sandbox
from manor.model.role_state import Mode
from manor.model.round_input import InputNode, salvage
from manor.model.rules.nodes import Node, resolve_nodes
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
