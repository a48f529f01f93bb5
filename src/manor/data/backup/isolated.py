"""Start a copy of a service on scratch volumes, with no network but its own loopback, and wait until it is healthy.

There, the name of any service leads to the copy itself.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.config.program_errors import without_middle
from manor.data.backup.model import Target
from manor.data.backup.scratch_container import ScratchContainer, isolate, remove_job
from manor.host.container.launch import LaunchFailed
from manor.host.databases.detection.commands import Command
from manor.host.databases.engines import SERVERS
from manor.host.kernel import namespaces, netlink
from manor.host.kernel.rtnetlink import Change, change_address
from manor.host.kernel.watchdog import undoing
from manor.host.lithos_files.container import DataVolume, Persistent, Tmpfs, Volume
from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.state import Record
from manor.image_delivery.layers import missing_layers
from manor.lithos.errors import StartRefused
from manor.lithos.instance.database_claims import find_claims, find_data_paths
from manor.lithos.instance.host import prepare
from manor.lithos.master.bootstrap import read_master_config
from manor.lithos.validation.machine_config import Alternate, read_configured
from manor.lithos.validation.resolve import has_secrets, resolve_instance
from manor.lithos.validation.results import Instance
from manor.lithos.validation.secrets import sandbox_keys, secret_variables
from manor.model.role_state import Setup

HEALTHY_WITHIN_S: Final = 300.0
# A service without a health check counts as healthy if it runs for this long.
STAYS_UP_S: Final = 15.0
_FAILURE: Final = re.compile("|".join(engine.failure for engine in SERVERS if engine.failure))


class Exited(Exception):
    """The copy has ended while it was waited for."""


def services_writing(target: Target) -> list[Instance]:
    """Return the daemons that write to the volume: the deployed ones, on any node, or else this node's."""
    for setups in (target.daemons(), None):
        instances = [
            _replica_with(first, target.name) for first in resolve_daemons(target.master, target.sandbox, setups)
        ]
        if found := [instance for instance in instances if _writes_to(instance, target.name)]:
            return found
    return []


def resolve_daemons(master: Path, sandbox: str, setups: Mapping[str, Setup] | None) -> list[Instance]:
    """Return an instance of each daemon whose image this node has: of these, or else of those that it runs."""
    deployed = {
        name: {"image": setup.image, "config": setup.config, "variables": setup.variables}
        for name, setup in (setups or {}).items()
    }
    alternate = None if setups is None else Alternate(sandbox, "the schedule", msgspec.json.encode(deployed))
    configured = read_configured(read_master_config(master)[1], alternate, only=sandbox).sandboxes.get(sandbox)
    entries = configured.entries.values() if configured is not None else ()
    instances = (entry.instances[0] for entry in entries if entry.entry.kind == "Daemon" and entry.instances)
    return [instance for instance in instances if not missing_layers(instance.image)]


def _replica_with(first: Instance, name: str) -> Instance:
    """Return the replica of a daemon whose own volume this is, or else its first instance."""
    for volume in first.container.volumes.values():
        if isinstance(volume, DataVolume) and name in volume.replica_names:
            replica = InstanceName(first.name.sandbox, first.name.process, volume.names.index(name))
            return resolve_instance(replica, first.entry, first.limits, first.container, first.image)[0] or first
    return first


def _writes_to(instance: Instance, name: str) -> bool:
    volumes = instance.container.volumes.values()
    return any(isinstance(one, DataVolume) and one.name == name and not one.read_only for one in volumes)


def environment_of(target: Target, instance: Instance) -> dict[str, str]:
    """Return a service's variables, with the secret ones."""
    variables = dict(instance.environ)
    if has_secrets(instance.container):
        variables |= secret_variables(instance.container, sandbox_keys(instance.limits, target.sandbox))
    return variables


def database_directories(target: Target, instance: Instance) -> set[Path]:
    """Return the directories of the volume, as real paths, on which a service's command starts a database server."""
    claims = find_claims(instance, instance.image.resolve(), _command_of(target, instance))
    own = [claim for claim in claims if claim.is_certain and claim.volume == target.name]
    return {Path(os.path.realpath(claim.directory)) for claim in own}


def configured_data_names(target: Target) -> set[str]:
    """Return the names of the files or directories that the servers on the volume are deployed to load."""
    return {
        path.name
        for instance in services_writing(target)
        for path in find_data_paths(instance, instance.image.resolve(), _command_of(target, instance))
    }


def _command_of(target: Target, instance: Instance) -> Command:
    config = instance.container
    return Command((config.executable, *instance.arguments), environment_of(target, instance), config.workdir)


def standalone_service(target: Target) -> Instance | None:
    """Return a writer of the volume that needs no other service or writable host directory; a database first."""
    found = []
    for instance in services_writing(target):
        config = instance.container
        has_host_directory = any(isinstance(volume, Persistent) for volume in config.volumes.values())
        if not (config.depends_on or config.tcp_ports or has_host_directory):
            found.append(instance)
    observed = [instance for instance in found if instance.name.process in target.database_daemons()]
    servers = observed or [instance for instance in found if database_directories(target, instance)]
    return min(servers or found, key=lambda instance: not (instance.readiness or instance.health), default=None)


def database_service(target: Target) -> Instance | None:
    """Return the writer of the volume that is most likely to run its database."""
    services = services_writing(target)
    if len(services) > 1:
        observed = [instance for instance in services if instance.name.process in target.database_daemons()]
        services = observed or [instance for instance in services if database_directories(target, instance)] or services
    return next(iter(services), None)


def quote_last_line(log: Path) -> str:
    """Return a copy's last output, to end an error message with. A server may log its shutdown after the cause."""
    lines = log.read_text(errors="replace").strip().splitlines() if log.exists() else []
    if causes := [line for line in lines if _FAILURE.search(line)]:
        return f" (its last error: {without_middle(causes[-1])})"
    return f" (its last line: {lines[-1][:200]})" if lines else ""


def try_service(
    target: Target,
    service: Instance,
    volumes: Path | None,
    log: Path,
    use: Callable[[Record], None] | None = None,
    *,
    inspect: Callable[[Record], None] | None = None,
) -> str | None:
    """Run a copy whose named volumes are in the directory `volumes`. Returns why it did not become healthy.

    With `use`, call that once it is healthy, and then let it shut down cleanly. After `inspect`, it is killed.
    Without `volumes`, it runs on the target itself, which no other container may use meanwhile.
    """
    host = prepare(*read_master_config(target.master))
    if volumes is None:
        instance = _alone(_only_with_volume(service, target), target.path.parent, target.path.name)
    else:
        instance = _alone(service, volumes, target.name)

    def run() -> str | None:
        netlink.route_to_loopback((), source="127.0.0.1")
        # A health check or a `restore` command may name the service, or a proxy for it, as `PGHOST=db` does.
        change_address(Change.REPLACE, "lo", host.config.service_addresses)
        Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").write_text("0")
        with contextlib.closing(ScratchContainer(instance, host, _job(target), log)) as container:
            failure = container.await_healthy(HEALTHY_WITHIN_S, STAYS_UP_S if use is None else 0)
            if failure is None and inspect is not None:
                inspect(container.record)
            if failure is not None or use is None:
                return failure
            use(container.record)
            return container.stop()

    network = namespaces.new_network_namespace()
    try:
        with undoing(lambda: remove_containers(target)):
            return namespaces.in_network_namespace(network, run)
    except Exited:
        return "it has exited"
    except (StartRefused, LaunchFailed) as error:
        return f"it cannot start: {error}"
    finally:
        os.close(network)


def remove_containers(target: Target) -> None:
    """Kill and remove the volume's isolated containers, also those of a process that was killed."""
    remove_job(prepare(*read_master_config(target.master)), _job(target))


def _job(target: Target) -> str:
    return target.job or f"drill/{target.sandbox}/{target.name}"


def _alone(service: Instance, volumes: Path, restored: str) -> Instance:
    """Return a copy of the service that is in no network, and ships no files into the restored volume."""
    mounts = {
        path: replace(volume, ship=None) if isinstance(volume, DataVolume) and volume.name == restored else volume
        for path, volume in service.container.volumes.items()
    }
    config = replace(service.container, volumes=mounts, networks=())
    return isolate(replace(service, container=config), "drill", volumes, writable=())


def _only_with_volume(service: Instance, target: Target) -> Instance:
    """Return a service that keeps its other volumes in memory, because their real directories are beside this one."""

    def substitute(volume: Volume) -> Volume:
        if isinstance(volume, DataVolume) and volume.name == target.name:
            # The directory of a replicated volume has another name.
            return replace(volume, name=target.path.name, replica_names=())
        is_stored = isinstance(volume, Persistent) or (isinstance(volume, DataVolume) and not volume.ship)
        return Tmpfs(user=None, group=None) if is_stored else volume

    volumes = {path: substitute(volume) for path, volume in service.container.volumes.items()}
    return replace(service, container=replace(service.container, volumes=volumes))
