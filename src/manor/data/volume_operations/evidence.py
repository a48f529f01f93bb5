"""Gather the facts within reach before a command overrides a safeguard or gives up a copy.

There are two sources: the cluster's schedule, and the node itself over SSH. A node that counts as dead may only be cut
off, and one that has booted may have missed a restore. `premise_checks.py` draws the conclusions.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from enum import Enum, auto
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.deploy.client.timeouts import SSH_RESPONDS_WITHIN_S
from manor.deploy.client.wait import QUICK_S, Say, Waiting, announce_if_slow, to_stderr
from manor.deploy.provision.calls import Call
from manor.deploy.provision.clusters import Cluster, Host
from manor.deploy.provision.remote import CONNECTIONS_AT_ONCE, Remote, RemoteFailed, RootRefused
from manor.host.volumes.inspection import InspectedCopy, Inspection, InspectionRequest
from manor.http.client import ClientError
from manor.model.responses import Status
from manor.model.schedule_parts import Schedule, ScheduleResponse
from manor.model.volumes.pin import VolumePin

_INSPECT: Final[Call[InspectionRequest, Inspection]] = Call(name="inspect", response=Inspection, timeout_s=60.0)
_PROBE: Final = "[ -d /usr/lib/manor ] || echo bare"


class Contact(Enum):
    """How far SSH gets on a node."""

    SILENT = auto()  # it may be off
    NO_ROOT = auto()
    BARE = auto()  # the machine has no node package, as after a reinstall
    ROOT = auto()


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """What is known about one node and its copies."""

    node: str
    contact: Contact
    obstacle: str = ""  # why there is no inspection
    inspection: Inspection | None = None
    pins: Mapping[str, VolumePin] = {}  # the cluster's

    @property
    def is_running(self) -> bool:
        return self.contact is not Contact.SILENT

    @property
    def has_root(self) -> bool:
        return self.contact in (Contact.BARE, Contact.ROOT)

    def copy_of(self, key: str) -> InspectedCopy | None:
        return None if self.inspection is None else self.inspection.copies.get(key)

    def lacks(self, key: str) -> bool:
        """Return whether the node is known to have no copy of a volume."""
        if self.inspection is None:
            return self.contact is Contact.BARE
        return key in self.inspection.copies and self.inspection.copies[key] is None

    def why_unknown(self, key: str) -> str:
        if self.inspection is None:
            return self.obstacle
        return self.inspection.errors.get(key, "it was not inspected")


class ClusterKnowledge(msgspec.Struct, frozen=True, kw_only=True):
    """What the rest of the cluster knows, for a command that also works without a leader."""

    leader: str | None = None
    # The leader's schedule, or one that is known to be newer than the node's. Otherwise it is empty.
    schedule: Schedule = msgspec.field(default_factory=Schedule)
    pins: Mapping[str, VolumePin] = {}  # without a leader: the latest generation that any other node knows


def probe(node: str, login: Callable[[str], Remote], say: Say = to_stderr) -> Evidence:
    """Find out whether a node responds over SSH. `login` raises ManorError if it knows none."""
    try:
        with announce_if_slow(Waiting("SSH", [node]), say):
            is_bare = login(node).run(_PROBE, timeout_s=SSH_RESPONDS_WITHIN_S).strip() == "bare"
    except RootRefused as error:
        return Evidence(node=node, contact=Contact.NO_ROOT, obstacle=str(error))
    except RemoteFailed as error:
        return Evidence(node=node, contact=Contact.SILENT, obstacle=f"cannot reach {node} over SSH ({error})")
    except ManorError:
        obstacle = f"cannot reach {node}, for which no SSH login is known"
        return Evidence(node=node, contact=Contact.SILENT, obstacle=obstacle)
    if is_bare:
        return Evidence(node=node, contact=Contact.BARE, obstacle="it has no package of manor")
    return Evidence(node=node, contact=Contact.ROOT)


def gather_evidence(
    node: str,
    login: Callable[[str], Remote],
    pins: Mapping[str, VolumePin],
    volumes: Collection[str] | None,
    say: Say = to_stderr,
) -> Evidence:
    """Inspect a node's copies of these volumes, or with None of its own. A failure is a part of the result."""
    evidence = replace(probe(node, login, say), pins=pins)
    if evidence.contact is not Contact.ROOT:
        return evidence
    request = InspectionRequest(volumes=None if volumes is None else sorted(volumes))
    try:
        with announce_if_slow(Waiting("an inspection", [node]), say):
            return replace(evidence, inspection=_INSPECT(login(node), request))
    except RemoteFailed as error:
        return replace(evidence, obstacle=str(error))


def leader_of(cluster: Cluster, host: Host) -> str | None:
    """Return the leader that a node follows, if a majority does."""
    with contextlib.suppress(ClientError):
        status = cluster.agent(host, answer_within_s=QUICK_S).get("/v1/status", Status)
        if status.leader is not None and status.partition.majority and status.schedule_id is not None:
            return status.leader.hostname
    return None


def ask_cluster(cluster: Cluster, node: str, say: Say = to_stderr) -> ClusterKnowledge:
    """Return what a leader knows, through any node that has one. Without one, ask what the other nodes have stored."""
    hosts = cluster.file.hosts
    with (
        announce_if_slow(Waiting("a response", [host.name for host in hosts]), say),
        ThreadPoolExecutor(CONNECTIONS_AT_ONCE) as pool,
    ):
        leaders = pool.map(lambda host: leader_of(cluster, host), hosts)
        led = [(host, leader) for host, leader in zip(hosts, leaders, strict=True) if leader is not None]
        for host, leader in sorted(led, key=lambda pair: pair[0].name != pair[1]):  # the leader itself comes first
            if envelope := _fetch_envelope(cluster, host):
                schedule = envelope.schedule
                return ClusterKnowledge(leader=leader, schedule=schedule, pins=schedule.pins_or_empty)
        stored = pool.map(lambda host: _fetch_envelope(cluster, host), hosts)
        claims = pool.map(lambda host: _fetch_claims(cluster, host), [host for host in hosts if host.name != node])
        envelopes = {host.name: envelope for host, envelope in zip(hosts, stored, strict=True) if envelope}
        return _without_leader(node, envelopes, list(claims))


def _without_leader(
    node: str, envelopes: Mapping[str, ScheduleResponse], claims: Collection[Mapping[str, VolumePin]]
) -> ClusterKnowledge:
    def position(host: str) -> tuple[int, int]:
        return envelopes[host].epoch, envelopes[host].timestamp

    stored = [envelope.schedule.pins_or_empty for host, envelope in envelopes.items() if host != node]
    candidates = [pair for pins in (*claims, *stored) for pair in pins.items()]
    latest = dict(sorted(candidates, key=lambda pair: pair[1].generation))
    newer = [host for host in envelopes if node in envelopes and position(host) > position(node)]
    return ClusterKnowledge(schedule=envelopes[max(newer, key=position)].schedule if newer else Schedule(), pins=latest)


def _fetch_envelope(cluster: Cluster, host: Host) -> ScheduleResponse | None:
    try:
        return cluster.agent(host, answer_within_s=2 * QUICK_S).get("/v1/schedule", ScheduleResponse)
    except ClientError:
        return None


def _fetch_claims(cluster: Cluster, host: Host) -> dict[str, VolumePin]:
    """Return the volumes that a node takes for its own. It can tell even if its verwalter does not run."""
    inspection = gather_evidence(host.name, lambda _: cluster.remote(host), {}, (), lambda _: None).inspection
    assigned = {} if inspection is None else inspection.assigned
    return {key: VolumePin(host=host.name, ts=label.generation, id=label.id) for key, label in assigned.items()}
