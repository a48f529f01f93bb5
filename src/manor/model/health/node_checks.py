"""Problems of the cluster and its nodes: leadership, liveness, resources and versions.

Each check yields one problem for all nodes that it concerns.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from manor.config.display import format_size
from manor.model.health.snapshot import HealthSnapshot
from manor.model.health.usage import Reading
from manor.model.limits import SCHEDULE_AWAITED_S
from manor.model.names import name_instance, name_nodes, service_of_instance
from manor.model.responses import Kind, Problem
from manor.model.views.held_services import has_startable_data, may_start

USAGE_WARNING: Final = 0.90
USAGE_CRITICAL: Final = 0.97
# The tolerated skew is longer than a node report can be in transit.
CLOCK_SKEW_S: Final = 5.0
# Signed requests are refused beyond this skew, which also exceeds the age of any sample.
CLOCK_CRITICAL_S: Final = 60.0
DRAINED_MS: Final = 86_400_000
_LAYERS_NAMED_MAX: Final = 3
# Smaller layers are not named, because even an empty one can take half of this.
_NAMED_LAYER_BYTES_MIN: Final = 32 * 2**20
CRITICAL_DOMAINS: Final = ("scheduler", "renderer", "disk")

_RELIEVE: Final = "Limit or move what uses most, or add a node. `manor top` lists a project's processes."
_RESOURCES: Final = (
    ("disk", Kind.DISK_FULL, "disk space is low", "Delete files or enlarge the disk."),
    ("inodes", Kind.DISK_FULL, "inodes are running out", "Delete files that are no longer needed."),
    ("memory", Kind.MEMORY_LOW, "memory is low", _RELIEVE),
    ("cpu", Kind.CPU_HIGH, "CPU is saturated (5-minute average)", _RELIEVE),
)


def check_cluster(snapshot: HealthSnapshot) -> Iterator[Problem]:
    """Yield what any node can tell, with or without a leader."""
    status, partition = snapshot.status, snapshot.status.partition
    if status.leader is None:
        cause = "the cluster has no leader"
        remedy = "An election needs manor to run on more than half of the nodes."
        if len(snapshot.nodes) == 1:
            cause = f"manor on {status.hostname} is not ready"
            remedy = "After a start, this takes a few seconds."
        yield snapshot.problem(
            Kind.NO_LEADER,
            "critical",
            f"{cause}, so nothing is scheduled and the state of services is unknown",
            remedy=f"Running instances are not stopped. {remedy}",
            command=("manor", "doctor"),
        )
    elif not snapshot.from_leader:
        yield snapshot.problem(
            Kind.DATA_MISSING,
            "warning",
            f"{status.hostname} cannot query the leader, {status.leader.hostname}, so cluster health is unknown",
            subject="leader",
            remedy="If this lasts, check that the nodes share a cluster key and reach each other over TCP.",
        )
    if not partition.majority:
        yield snapshot.problem(
            Kind.MINORITY,
            "critical",
            f"{status.hostname} is in a minority: it reaches {partition.responsive} of {partition.total} nodes",
            remedy="Repair the network or start the missing nodes. If they are gone for good, use `manor node forget`.",
            command=("manor", "doctor"),
        )
    if dead := _in_state(snapshot, "dead"):
        died = filter(None, (snapshot.scheduled.cluster.died.get(host) for host in dead))
        remedy = "Start the machine or repair its network, and it rejoins by itself."
        if snapshot.from_leader:
            remedy += f" Only if it is gone for good, run `manor node forget {dead[0]}`."
        yield snapshot.problem(
            Kind.NODE_DEAD,
            "critical",
            f"{name_nodes(dead, 'is', 'are')} dead",
            nodes=dead,
            since=min(died, default=None),
            remedy=remedy,
            command=("manor", "doctor"),
        )
    if forgotten := status.forgotten_nodes:
        yield snapshot.problem(
            Kind.NODE_FORGOTTEN,
            "warning",
            f"{name_nodes(forgotten, 'was', 'were')} removed from the cluster, but manor still runs there",
            nodes=forgotten,
            remedy="A forgotten node stops its containers. Shut it down, or add it again with `manor setup HOST`.",
        )
    yield from _awaiting_schedule(snapshot)
    yield from _daemon_errors(snapshot)


def check_nodes(snapshot: HealthSnapshot) -> Iterator[Problem]:
    """Yield what only the leader can tell."""
    for check in (_liveness, _missing_data, _resources, _layers_in_memory, _drained, _versions):
        yield from check(snapshot)


def _in_state(snapshot: HealthSnapshot, state: str) -> list[str]:
    return sorted(host for host, node in snapshot.nodes.items() if node.state == state)


def _hostnames(snapshot: HealthSnapshot, cantal_names: Iterable[str]) -> list[str]:
    by_name = {node.name: host for host, node in snapshot.nodes.items()}
    return [by_name.get(name, name) for name in cantal_names]


def _awaiting_schedule(snapshot: HealthSnapshot) -> Iterator[Problem]:
    """Yield a problem if booted nodes hold instances back. With a leader, a short wait is part of every boot."""
    grace_ms = 0 if snapshot.status.leader is None else 1000 * SCHEDULE_AWAITED_S
    held: dict[str, list[int]] = defaultdict(list)
    startable = set()
    for host in _in_state(snapshot, "alive"):
        report = snapshot.nodes[host].report
        for name, instance in (report.instances or {}).items() if report is not None else ():
            if instance.awaits_schedule and snapshot.now - instance.since >= grace_ms:
                held[host].append(instance.since)
                if may_start(snapshot.scheduled, host, name, writes_to_host=bool(instance.writes_to_host)):
                    startable.add(host)
    if held:
        remedy = "They start by themselves then. Start them now only if no other node has taken over their volumes."
        yield snapshot.problem(
            Kind.AWAITING_SCHEDULE,
            "critical",
            f"{name_nodes(held, 'has', 'have')} booted, and services wait there until the current schedule is applied",
            nodes=held,
            since=min(map(min, held.values())),
            remedy=remedy if startable else "They were stopped or moved meanwhile, and must not start there.",
            command=("manor", "node", "start-services", *sorted(startable)) if startable else ("manor", "doctor"),
        )


def _daemon_errors(snapshot: HealthSnapshot) -> Iterator[Problem]:
    by_host = {host: snapshot.nodes[host].errors for host in _in_state(snapshot, "alive")}
    by_host[snapshot.status.hostname] = snapshot.status.errors
    by_domain: dict[str, dict[str, str]] = defaultdict(dict)
    for host, errors in by_host.items():
        for domain, text in errors.items():
            by_domain[domain][host] = text
    for domain, errors in by_domain.items():
        unit = "manor-backup" if domain == "backup" else "verwalter"
        yield snapshot.problem(
            Kind.VERWALTER_ERROR,
            "critical" if domain in CRITICAL_DOMAINS else "warning",
            f"{domain} error on {name_nodes(errors)}: {errors[min(errors)]}",
            subject=domain,
            errors=errors,
            remedy=f"Fix what the error names. On {min(errors)}, `journalctl -u {unit}` has the details.",
        )


def _liveness(snapshot: HealthSnapshot) -> Iterator[Problem]:
    def silent_since(hosts: list[str]) -> int:
        return snapshot.now - max(snapshot.nodes[host].silence_ms or 0 for host in hosts)

    if hosts := _in_state(snapshot, "suspect"):
        yield snapshot.problem(
            Kind.NODE_SILENT,
            "warning",
            f"{name_nodes(hosts, 'does', 'do')} not respond",
            nodes=hosts,
            since=silent_since(hosts),
            remedy="Check the machine and its network. Its instances move once it is declared dead.",
            command=("manor", "doctor"),
        )
    if hosts := _in_state(snapshot, "unmanaged"):
        startable = [host for host in hosts if has_startable_data(snapshot.scheduled, host)]
        override = f", or for `manor node start-services {startable[0]}`" if startable else ""
        yield snapshot.problem(
            Kind.NODE_UNMANAGED,
            "warning",
            f"{name_nodes(hosts, 'is', 'are')} up, but verwalter does not respond there",
            nodes=hosts,
            since=silent_since(hosts),
            remedy=(
                f"Instances keep running but cannot be updated. On {hosts[0]}, run `systemctl status verwalter`. "
                f"After a boot, services with volumes wait for it{override}."
            ),
        )


def _missing_data(snapshot: HealthSnapshot) -> Iterator[Problem]:
    alive, usage = _in_state(snapshot, "alive"), snapshot.usage
    if snapshot.schedule is None:
        yield snapshot.problem(
            Kind.DATA_MISSING,
            "warning",
            "there is no schedule yet, so the state of services is unknown",
            subject="schedule",
            remedy="The first one is made within seconds, unless the scheduler fails.",
        )
    if hosts := [host for host in alive if snapshot.nodes[host].report is None]:
        yield snapshot.problem(
            Kind.DATA_MISSING,
            "warning",
            f"{name_nodes(hosts, 'has', 'have')} not responded yet, so what runs there is unknown",
            subject="reports",
            nodes=hosts,
            remedy="That takes a few seconds. If this lasts, check the node's clock and firewall.",
        )
    hosts = sorted(set(_hostnames(snapshot, usage.missing)).intersection(alive))
    if usage.error is not None or hosts:
        leader = snapshot.status.hostname
        yield snapshot.problem(
            Kind.DATA_MISSING,
            "warning",
            f"disk, memory and CPU usage are unknown: no metrics arrive from {name_nodes(hosts or [leader])}",
            subject="metrics",
            nodes=hosts or [leader],
            errors=None if usage.error is None else {leader: usage.error},
            remedy="If this lasts, check that the node's daemons run, and that the other nodes reach them.",
            command=("manor", "doctor"),
        )


def _resources(snapshot: HealthSnapshot) -> Iterator[Problem]:
    for query, kind, text, remedy in _RESOURCES:
        high = [reading for reading in snapshot.usage.readings.get(query, ()) if reading.value >= USAGE_WARNING]
        if not high:
            continue
        worst, hosts = max(high), set(_hostnames(snapshot, (reading.node for reading in high)))
        amount = f"{min(worst.value, 1):.0%}{f' of {worst.mountpoint}' if worst.mountpoint else ''} used"
        message = f"{text} on {name_nodes(hosts)}: {amount}{f' on {worst.node}' if len(hosts) > 1 else ''}"
        if query == "disk" and (layers := _largest_layers(snapshot, worst)):
            listed = ", ".join(f"{name_instance(name)} has {format_size(size)}" for size, name in layers)
            message += f"; in files outside volumes, {listed}"
            project, _, service = service_of_instance(layers[0][1]).partition("/")
            remedy = (
                f"Delete those files with `manor exec -p {project} {service} rm FILE`, or enlarge the disk. "
                f"`manor scale {service}=0 -p {project}` discards all of them, "
                f"and `manor start {service} -p {project}` starts it again."
            )
        yield snapshot.problem(
            kind,
            "critical" if worst.value >= USAGE_CRITICAL and kind is not Kind.CPU_HIGH else "warning",
            message,
            subject=query,
            nodes=hosts,
            remedy=remedy,
        )


def _largest_layers(snapshot: HealthSnapshot, disk: Reading) -> list[tuple[int, str]]:
    """Return the sizes and instances of the largest writable layers on a disk, largest first."""
    (host,) = _hostnames(snapshot, [disk.node])
    report = snapshot.nodes[host].report if host in snapshot.nodes else None
    layers = report.layers.items() if report is not None else ()
    sizes = [(layer.bytes, name) for name, layer in layers if layer.disk == disk.mountpoint]
    return sorted((one for one in sizes if one[0] >= _NAMED_LAYER_BYTES_MIN), reverse=True)[:_LAYERS_NAMED_MAX]


def _layers_in_memory(snapshot: HealthSnapshot) -> Iterator[Problem]:
    found = [
        (name, host)
        for host in _in_state(snapshot, "alive")
        if (report := snapshot.nodes[host].report) is not None
        for name, layer in sorted(report.layers.items())
        if layer.is_in_memory and name in (report.instances or {})
    ]
    if not found:
        return
    name, host = found[0]
    project, _, service = service_of_instance(name).partition("/")
    others = f", and so do {len(found) - 1} more" if len(found) > 1 else ""
    yield snapshot.problem(
        Kind.LAYER_IN_MEMORY,
        "warning",
        f"{name_instance(name)} keeps its files outside volumes in the memory of {host}{others}; a reboot deletes them",
        nodes={host for _, host in found},
        remedy=(
            f"The disk was full, or the node has no loop devices; on {host}, lithos' log says which. Fix that, "
            f"and save the files that you need with `manor cp`. Then `manor scale {service}=0 -p {project}` "
            f"discards them, and `manor start {service} -p {project}` starts with a layer on disk."
        ),
    )


def _drained(snapshot: HealthSnapshot) -> Iterator[Problem]:
    overdue = {}
    for host in _in_state(snapshot, "alive"):
        mode = snapshot.nodes[host].mode
        since = snapshot.scheduled.mode_of(host).since
        is_open_ended = mode.mode == "drain" or (mode.mode == "maintenance" and mode.until is None)
        if is_open_ended and since is not None and snapshot.now - since >= DRAINED_MS:
            overdue[host] = since
    if overdue:
        yield snapshot.problem(
            Kind.NODE_DRAINED,
            "warning",
            f"{name_nodes(overdue, 'has', 'have')} been drained or in maintenance for over a day",
            nodes=overdue,
            since=min(overdue.values()),
            remedy="Activate the node again, or remove it from the cluster.",
            command=("manor", "node", "activate", min(overdue)),
        )


def _versions(snapshot: HealthSnapshot) -> Iterator[Problem]:
    by_version: dict[str, list[str]] = defaultdict(list)
    for host in _in_state(snapshot, "alive"):
        if (report := snapshot.nodes[host].report) is not None and report.version:
            by_version[report.version].append(host)
    if len(by_version) > 1:
        groups = sorted(by_version.items(), key=lambda group: (-len(group[1]), group[0]))
        listed = "; ".join(f"{version} on {name_nodes(hosts)}" for version, hosts in groups)
        yield snapshot.problem(
            Kind.VERSION_SKEW,
            "warning",
            f"nodes run different versions of manor: {listed}",
            nodes=[host for _, hosts in groups[1:] for host in hosts],
            remedy="Finish the upgrade: run `manor setup` again on the machine that set up the cluster.",
        )
