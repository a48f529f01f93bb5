"""The input of `find_problems`: what one node knows about the cluster at one moment."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from manor.model.health.instance_history import History
from manor.model.health.usage import Usage
from manor.model.responses import CertificateInfo, InstanceInfo, Kind, NodeInfo, Problem, RoleInfo, Severity, Status
from manor.model.schedule_parts import Schedule


class HealthSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    now: int
    status: Status
    nodes: Mapping[str, NodeInfo]
    from_leader: bool  # otherwise `nodes` lacks the reports, and says little about who is alive
    schedule: Schedule | None  # None before the first one
    roles: Mapping[str, RoleInfo]
    instances: Sequence[InstanceInfo] = ()
    certificates: Sequence[CertificateInfo] = ()
    history: History = msgspec.field(default_factory=dict)
    usage: Usage = msgspec.field(default_factory=Usage)
    clock_offsets_ms: Mapping[str, int] = {}  # node id -> how far ahead of the leader
    written_copies: Mapping[str, set[str]] = {}  # volume -> the nodes of such stale copies
    heard_clocks: frozenset[str] = frozenset()  # the ids whose offsets are from election packets, and so are current
    leader_skew_ms: int = 0  # for a follower: how far the leader's clock is ahead of the median

    @property
    def scheduled(self) -> Schedule:
        """The schedule, or an empty one."""
        return self.schedule or Schedule()

    def problem(
        self,
        kind: Kind,
        severity: Severity,
        message: str,
        *,
        remedy: str,
        command: Sequence[str] = (),
        role: str | None = None,
        subject: str | None = None,
        since: int | None = None,
        nodes: Iterable[str] = (),
        errors: Mapping[str, str] | None = None,
        instances: Iterable[InstanceInfo] = (),
    ) -> Problem:
        """Build a problem. It concerns `nodes` and the nodes of `errors` and `instances`."""
        by_node: dict[str, list[str]] = {}
        for instance in instances:
            by_node.setdefault(instance.node, []).append(instance.name)
        hosts = sorted({*nodes, *(errors or ()), *by_node})
        return Problem(
            kind=kind.value,
            severity=severity,
            role=role,
            subject=subject,
            node=hosts[0] if len(hosts) == 1 else None,
            nodes=hosts,
            since=min(since or self.now, self.now),
            message=" ".join((message if role is None else f"{role}: {message}").split()),
            remedy=remedy,
            command=shlex.join(command) or None,
            errors=dict(errors or {}),
            instances=by_node,
        )
