"""Decide where and from which image a one-off container of a service runs."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from manor.config.errors import ManorError
from manor.deploy.client.conditions.reports import describe_silent, unmanaged_remedy
from manor.deploy.client.snapshot import ClusterView
from manor.model.declaration import Daemon, PerNode, holds
from manor.model.role_state import Setup
from manor.model.rules.releases import declared_role
from manor.model.volumes.mounts import unpinned_volumes
from manor.model.volumes.pin import State


@dataclass(frozen=True)
class OneOff:
    """A node, and the container there: that of a sandbox's entry, unless `image` names an image and its config."""

    node: str
    sandbox: str
    entry: str
    image: tuple[str, str] | None = None


def deployed_setup(view: ClusterView, project: str, service: str) -> Setup | None:
    """Return how the serving version starts a service; for one that only a running update brings, how that does."""
    state = view.schedule.state_of(project)
    if state is None or not state.slots:
        return None
    for slot in (state.slots[state.slot], *state.slots.values()):
        setups = slot.commands | slot.daemons
        if service in setups:
            return setups[service]
    return None


def plan_one_off(view: ClusterView, project: str, service: str, setup: Setup, reachable: Collection[str]) -> OneOff:
    """Choose the node with the service's volumes, else one that runs it or its project. Raises ManorError."""
    role = view.project(project)
    sandbox = role.sandbox or project
    volume_node = _volume_node(view, project, setup.volumes)
    volume_node = volume_node or _volume_node(view, project, _written_volumes(view, project, setup)[:1])
    instances = [instance for instance in view.instances if (instance.role, instance.daemon) == (project, service)]
    entries = {
        instance.node: instance.process
        for instance in sorted(instances, key=lambda instance: instance.version == role.version)
    }
    state = view.schedule.state_of(project)
    homes = state.homes.get(service) if state else None
    candidates = [volume_node] if volume_node else homes or [*entries, *_other_nodes(view, project, service, setup)]
    usable = [
        name for name in candidates if name in reachable and name in view.nodes and view.nodes[name].state == "alive"
    ]
    if volume_node and (volume_node not in view.nodes or view.nodes[volume_node].state == "dead"):
        raise ManorError(f"`{service}` must run on {volume_node}, which has its volume but is down; see `manor status`")
    if volume_node and view.nodes[volume_node].state == "unmanaged":
        cause = f"{describe_silent([volume_node])}, where `{service}` has its volume"
        raise ManorError(f"{cause}; {unmanaged_remedy([volume_node])}")
    if not usable:
        where = f"{volume_node}, which has its volume" if volume_node else "a live node that its constraints allow"
        if homes and not volume_node:
            where = f"{' or '.join(homes)}, which has its host paths"
        raise ManorError(f"`{service}` must run on {where}; see `manor status`, or name it with --cluster USER@HOST")
    node = usable[0]
    deployed = deployed_setup(view, project, service) or setup
    if node in entries and setup.image == deployed.image:  # its entry has the scheduler's variables and ports too
        return OneOff(node, sandbox, entries[node])
    return OneOff(node, sandbox, service, (setup.image, setup.config))


def runs_on_volumes(view: ClusterView, volumes: Collection[str], *, with_jobs: bool = False) -> list[str]:
    """Return the containers of `manor run` that mount one of these SANDBOX/NAME, as PROJECT/NAME."""
    runs = []
    for project, role in view.projects.items():
        if not any(volume.startswith(f"{role.sandbox}/") for volume in volumes):
            continue
        for run in view.runs(project):
            setup = deployed_setup(view, project, run.service)
            report = view.nodes[run.node].report
            is_by_hand = report and report.commands and report.commands[run.instance].label and not run.is_job
            is_included = is_by_hand or (with_jobs and run.is_job)
            mounted = (*setup.volumes, *setup.shipped_volumes) if setup and is_included else ()
            if any(f"{role.sandbox}/{name}" in volumes for name in mounted):
                runs.append(f"{project}/{run.name}")
    return runs


def per_node_volumes(view: ClusterView, project: str) -> set[str]:
    """Return the volumes that only services on every node mount. They are never pinned."""
    daemons = declared_daemons(view, project)
    setups = {name: deployed_setup(view, project, name) for name in daemons}
    mounts = [(name, [*setup.volumes, *setup.shipped_volumes]) for name, setup in setups.items() if setup]
    return unpinned_volumes(mounts, [name for name in daemons if isinstance(daemons[name].instances, PerNode)])


def declared_daemons(view: ClusterView, project: str) -> dict[str, Daemon]:
    state = view.schedule.state_of(project)
    slot = state.slots.get(state.slot) if state is not None else None
    return declared_role(slot.declaration, slot.daemons, slot.commands).daemons if slot and slot.declaration else {}


def _other_nodes(view: ClusterView, project: str, service: str, setup: Setup) -> list[str]:
    """Return the nodes that the service's constraints allow, first the active ones.

    A write to a shipped volume ties it to its node, which should be that of the project's other volumes.
    """
    role = view.project(project)
    homes = role.volumes.values() if setup.shipped_volumes else ()
    rules = declared_daemons(view, project).get(service, Daemon()).placement.require

    def may_fit(host: str) -> bool:
        node = view.nodes[host]
        if node.report is None and node.state == "dead":
            return True
        return all(holds(rule, host, node.report.labels if node.report else {}) for rule in rules)

    hosts = [host for host in dict.fromkeys((*homes, *role.nodes, *view.nodes)) if host in view.nodes]
    # No node fits if the labels are in the leader's roles.yaml.
    return sorted([*filter(may_fit, hosts)] or hosts, key=lambda host: view.nodes[host].mode.mode != "active")


def _written_volumes(view: ClusterView, project: str, setup: Setup) -> list[str]:
    """Return the shipped volumes that have a node.

    As in the scheduler, the first one decides unless a named one does.
    """
    return [volume for volume in setup.shipped_volumes if view.volume_pin(project, volume) is not None]


def _volume_node(view: ClusterView, project: str, volumes: Collection[str]) -> str | None:
    hosts = set()
    for volume in volumes:
        pin = view.volume_pin(project, volume)
        if pin is None:
            is_in_use = any(volume in setup.volumes for setup in _running_setups(view, project))
            if is_in_use or volume in per_node_volumes(view, project):
                continue  # of a service on every node, or not yet written to
            raise ManorError(f"the volume `{volume}` has no node yet; deploy a service that mounts it first")
        if pin.lock is not None:
            raise ManorError(f"the volume `{volume}` is locked ({pin.lock.reason}); try again when that has finished")
        if pin.swap:
            raise ManorError(f"the volume `{volume}` waits for a move or restore on {pin.host}; see `manor volumes`")
        if pin.state is State.AWAITING_DUMP:
            raise ManorError(f"the volume `{volume}` is a restored dump that is not loaded; run `manor deploy` first")
        hosts.add(pin.host)
    if len(hosts) > 1:
        raise ManorError(
            f"its volumes are on {' and '.join(sorted(hosts))}; bring them together with `manor volumes move`"
        )
    return hosts.pop() if hosts else None


def _running_setups(view: ClusterView, project: str) -> list[Setup]:
    services = {instance.daemon for instance in view.instances if instance.role == project}
    return [setup for service in services if (setup := deployed_setup(view, project, service))]
