"""Translate `deploy`, `depends_on` and `x-manor` into a role's declaration: how many instances, where and when."""

from __future__ import annotations

import contextlib
import re
import shlex
from collections.abc import Iterable, Mapping
from typing import Any, Final

from manor.deploy.compose import ports
from manor.deploy.compose.container import extension_command
from manor.deploy.compose.extension import VolumeExtension, keys_of
from manor.deploy.compose.generated import CommandEntry, DaemonEntry, UpdateEntry
from manor.deploy.compose.hooks import pre_stop_timeout_s
from manor.deploy.compose.mounts import volume_name
from manor.deploy.compose.network_mode import is_on_host_network, network_owner, shares_network
from manor.deploy.compose.networks import network_names
from manor.deploy.compose.parser.model import Data, Diagnostics, Project
from manor.deploy.compose.parser.short_syntax import parse_boolean
from manor.deploy.compose.routes import as_written
from manor.deploy.compose.service import Service, Target
from manor.model.declaration import Placement, Resources, Step

# This is a share of an instance's CPU limit, or of one core.
CPU_TARGET: Final = 0.7
UP_TIMEOUT_S: Final = 120
# None of these has id-mapped mounts.
_NETWORK_FILESYSTEMS: Final = ("nfs", "nfs4", "cifs", "smb3")


def declare_daemon(service: Service, services: Mapping[str, Service]) -> DaemonEntry:
    reserved = service.spec.reservations
    # A second instance could not bind the same ports.
    has_fixed_ports = is_on_host_network(service) or shares_network(service)
    return DaemonEntry(
        instances=_instances(service),
        after=awaited_daemons(service, services),
        placement=declare_placement(service),
        resources=Resources(cpu=reserved.cpus, memory=reserved.memory),
        update_order="stop-first" if has_fixed_ports else service.spec.deploy.update_config.order,
        aliases=ports.aliases(service),
        networks=network_names(service),
        publish=ports.published_ports(service),
        domains=ports.domains(service),
        routes=[as_written(route) for route in ports.routes(service).values()],
    )


def declare_command(service: Service, services: Mapping[str, Service]) -> CommandEntry:
    if service.spec.ports:
        service.warn(("ports",), f"`ports` is ignored for `{service.name}`, which runs to completion")
    if service.spec.replicas not in (None, 1):
        path = ("deploy", "replicas") if service.get("scale") is None else ("scale",)
        service.hazard(path, f"`{service.name}` is a job, which runs once whatever its count is", "remove the count")
    if placement_rules(service):
        cause = f"`{service.name}` is a job, which runs on any node or where its volumes are"
        service.hazard(("deploy", "placement", "constraints"), cause, "remove these constraints")
    for key in service.extension.keys() & {"domains", "routes", "autoscale"}:
        service.error(("x-manor", key), f"`{service.name}` runs to completion and cannot have `{key}`; remove it")
    _warn_if_optional(service, services)
    return CommandEntry(
        schedule=service.extension.get("schedule"),
        timezone=(service.spec.environment.get("TZ") or None) if "schedule" in service.extension else None,
        on="each" if service.spec.deploy.mode in ("global", "global-job") else "one",
        before_deploy=service.runs_before_deploy,
        after=awaited_daemons(service, services) if service.runs_before_deploy else (),
    )


def _warn_if_optional(job: Service, services: Mapping[str, Service]) -> None:
    """Warn of a job whose failure Docker would tolerate. It may be a migration, so here it stops the deployment."""
    dependents = [other for other in services.values() if job.name in other.spec.depends_on]
    is_optional = dependents and not any(other.spec.depends_on[job.name].required for other in dependents)
    if job.runs_before_deploy and is_optional:
        text = f"a deployment fails if `{job.name}` does, despite `required: false`; to go on, let it exit with 0"
        dependents[0].warn(("depends_on", job.name, "required"), text)


def awaited_daemons(service: Service, services: Mapping[str, Service]) -> list[str]:
    names = dict(service.spec.depends_on)
    owner = network_owner(service).name
    if not service.is_command and owner in names and names[owner].condition == "service_started":
        # The owner may become ready only through a port that this service opens in its network.
        del names[owner]
    return sorted(name for name in names if name in services and not services[name].is_command)


def only_started_daemons(service: Service, services: Mapping[str, Service]) -> list[str]:
    """Return the awaited daemons that need not become healthy. Only readiness tells that `post_start` is done."""
    dependencies = service.spec.depends_on
    without_hooks = (name for name in awaited_daemons(service, services) if not services[name].spec.post_start)
    return [name for name in without_hooks if dependencies[name].condition == "service_started"]


def declare_update(services: Iterable[Service], commands: list[str]) -> UpdateEntry:
    """Return the role's `update` section.

    A project updates as a whole, so the most cautious `update_config` applies. `commands` run first, in order.
    """
    services = list(services)
    updates = [service.spec.deploy.update_config for service in services]
    for service, update in zip(services, updates, strict=True):
        if update.failure_action not in (None, "rollback", "pause"):
            path = ("deploy", "update_config", "failure_action")
            service.warn(path, "a failed update rolls back instead; write `rollback` or `pause`")
    min_age = max((max(update.delay or 0, update.monitor or 0) for update in updates), default=0)
    batches = [update.parallelism for update in updates]
    slowest = max((service.spec.healthcheck.start_period or 0 for service in services), default=0)
    # The grace period counts twice: to drain, and then to exit.
    slowest += 2 * max((service.spec.stop_grace_period or 0 for service in services), default=0)
    slowest += max(map(pre_stop_timeout_s, services), default=0)
    return UpdateEntry(
        steps=[Step(run=name) for name in commands],
        batch=min(filter(None, batches), default="100%" if 0 in batches else None),
        min_age=min_age,
        up_timeout=round(UP_TIMEOUT_S + slowest + min_age),
        on_failure="pause" if any(update.failure_action == "pause" for update in updates) else "rollback",
    )


def is_paced_by_readiness(service: Service) -> bool:
    """Return whether the service has several instances, and a check that tells when the next may be replaced."""
    check = service.spec.healthcheck
    if _instances(service) in (None, 0, 1) or check.is_disabled:
        return False
    return bool(check.test) or any(port.endswith("/tcp") for port in ports.listening_ports(service))


def _instead_of_driver(project: Project, key: str) -> str:
    volume = project.spec.volumes[key]
    if volume.driver_opts.get("type") == "tmpfs":
        return "remove this volume, and list its mount point in the service's `tmpfs`"
    path = shlex.quote(volume.bind_path) if volume.bind_path.startswith("/") else "PATH"
    load = f"manor volumes load {project.name}/{volume_name(project, key)} DIRECTORY"
    to_volume = f"remove `driver` and `driver_opts`, deploy, and fill the volume with `{load}`"
    allow = f"manor sandbox allow {project.name}"
    if volume.driver_opts.get("type") in _NETWORK_FILESYSTEMS:
        return (
            f"a project cannot write to NFS or CIFS, so {to_volume}; or, to only read the share, mount it on every"
            f" node, run `{allow} --read-path PATH`, and replace the volume with that path and `:ro`"
        )
    on_node = f"run `{allow} --write-path {path}` and replace the volume with that path"
    return f"{to_volume}; or, for a local disk of the nodes, {on_node}"


def declare_backups(project: Project, target: Target, diagnostics: Diagnostics) -> Data:
    """Check the top-level volumes, and return their backups."""
    backups = {}
    for key, volume in project.spec.volumes.items():
        name = volume_name(project, key)
        at = project.at("volumes", key)
        if volume.has_driver:
            diagnostics.error(at, f"volume drivers are not supported; {_instead_of_driver(project, key)}")
        if volume.external and target.volumes is not None and name not in target.volumes:
            problem = f"the project has no volume `{name}` yet, and projects cannot share one"
            diagnostics.error(at, f"{problem}; remove `external` to create an empty one, or use one project")
        if key in target.shared_volumes:
            cause = (
                f"the volume `{volume.name}` would start empty, because projects cannot share"
                f" `{target.shared_volumes[key]}`, which has that name"
            )
            removal = "" if name == key and volume.name != key else " or remove `name`"
            remedy = f"give it a `name` of its own{removal}; to share the data, put the services into one project"
            diagnostics.hazard(project.at("volumes", key, "name"), cause, remedy)
        try:
            match volume.extension:
                case None:
                    pass
                case dict(options) if unknown := sorted(map(str, options.keys() - keys_of(VolumeExtension))):
                    raise ValueError(
                        f"invalid `x-manor`: unknown key `{unknown[0]}`; write `backup`, `replicated` or `size`"
                    )
                case dict(options) if "backup" not in options:
                    pass
                case {"backup": bool() | str() as switch}:
                    parse_boolean(str(switch))
                case {"backup": dict(backup)}:
                    backups[name] = {"daemon" if option == "service" else option: backup[option] for option in backup}
                    for option in backup.keys() & {"command", "restore"}:
                        backups[name][option] = extension_command(backup[option])
                case _:
                    raise ValueError('invalid `x-manor`; write `x-manor: { backup: { schedule: "17 2 * * *" } }`')
        except ValueError as error:
            diagnostics.error(project.at("volumes", key, "x-manor"), str(error))
    return backups


def volumes_without_backup(project: Project) -> list[str]:
    volumes = project.spec.volumes
    return sorted(volume_name(project, key) for key in volumes if _turns_backup_off(volumes[key].extension))


def _turns_backup_off(extension: Any) -> bool:
    """Return whether a volume's `x-manor` has `backup: false`. A variable makes the switch a string."""
    match extension:
        case {"backup": bool() | str() as switch}:
            # `declare_backups` reports an invalid switch.
            with contextlib.suppress(ValueError):
                return not parse_boolean(str(switch))
    return False


def _instances(service: Service) -> Any:
    mode = service.spec.deploy.mode
    rules = service.extension.get("autoscale")
    if mode not in ("replicated", "global"):
        service.error(("deploy", "mode"), f"the mode `{mode}` is not supported; write `replicated` or `global`")
    if rules is None:
        return {"per-node": 1} if mode == "global" else service.spec.replicas
    if bounds := re.fullmatch("([1-9][0-9]{0,5}) *- *([0-9]{1,6})", str(rules)):
        rules = {"min": int(bounds[1]), "max": int(bounds[2])}
    if not isinstance(rules, dict) or mode == "global":
        service.error(("x-manor", "autoscale"), "invalid `autoscale`; give a replicated service a range such as `2-10`")
        return None
    if "metric" not in rules:
        selector = f'sandbox="{service.project.name}",process=~"{service.name.replace(".", "[.]")}-[ab]"'
        cores = service.spec.limits.cpus or 1
        metric = f"sum(rate(container_cpu_usage_seconds_total{{{selector}}}[30s]))"
        rules = {"metric": metric, "target": round(CPU_TARGET * cores, 3)} | rules
    return {"autoscale": rules}


def placement_rules(service: Service) -> list[str]:
    """Translate a service's constraints into the rules of `placement.require`."""
    require = []
    for index, constraint in enumerate(service.spec.deploy.placement.constraints):
        path = ("deploy", "placement", "constraints", index)
        if match := re.fullmatch(r"node\.(?:hostname|labels\.([^\s=!~]+))\s*([=!])=\s*(.+)", constraint.strip()):
            require.append(f"{match[2].strip('=')}{match[1] or 'host'}={match[3]}")
        elif constraint.startswith(("node.role", "node.platform.os")):
            service.warn(path, "this constraint is ignored, because all nodes are alike; use `node.labels.NAME`")
        else:
            service.error(path, "unsupported constraint; write `node.labels.NAME == VALUE` or `node.hostname == NAME`")
    return require


def declare_placement(service: Service) -> Placement:
    placement = service.spec.deploy.placement
    spread = [one.spread.removeprefix("node.labels.") for one in placement.preferences if one.spread]
    per_node = 1 if is_on_host_network(service) else placement.max_replicas_per_node or None
    return Placement(require=tuple(placement_rules(service)), spread=(*spread, "host"), max_per_node=per_node)
