"""Translate how a service's process runs: its command, environment, health check and limits.

What depends on the image (user names, PATH, the default command) goes to vagga's `!ImageConfig`. The rest is a lithos
container config that extends the result.
"""

from __future__ import annotations

import os
import re
import shlex
from typing import Any, Final

from manor.deploy.compose import network_mode, networks, privileges, process
from manor.deploy.compose.generated import GeneratedVolume, ImageOverrides, ServiceConfig
from manor.deploy.compose.mounts import GENERATED_FILES
from manor.deploy.compose.ports import domains_on_image_port, listening_ports
from manor.deploy.compose.service import Service
from manor.model.allowances import Allowances
from manor.vagga.steps.image_overrides import HealthCheckOverrides, ImageConfig

NO_HEALTH_CHECK: Final = HealthCheckOverrides(test=("NONE",))
# These are the limits of a systemd service.
_USUAL_HARD_LIMITS: Final = {"memlock": 8 * 2**20, "msgqueue": 819_200, "nice": 0, "rtprio": 0}


def image_overrides(service: Service) -> ImageConfig:
    spec = service.spec
    ports = listening_ports(service)
    # A worker often shares an image, and its EXPOSE, with a server. So an image's port counts only for its own command.
    is_unchanged_server = service.awaited_as and not spec.command and spec.entrypoint is None
    tcp_ports = (int(port.removesuffix("/tcp")) for port in ports if port.endswith("/tcp"))
    return ImageOverrides(
        entrypoint=None if spec.entrypoint is None else tuple(spec.entrypoint),
        # Docker ignores an empty command.
        command=tuple(spec.command) if spec.command else None,
        user=spec.user or None,
        groups=tuple(spec.group_add),
        work_dir=spec.working_dir or None,
        search_path=spec.environment.get("PATH"),
        unset_environ=tuple(sorted(spec.environment.keys() - spec.variables.keys())),
        stop_signal=spec.stop_signal,
        expose=tuple(ports),
        health_check=_health_check(service),
        start_rules=process.start_rules(service, ports),
        ready_port=next(tcp_ports, "exposed" if is_unchanged_server or domains_on_image_port(service) else None),
    )


def _health_check(service: Service) -> HealthCheckOverrides:
    check = service.spec.healthcheck
    if check.disable or service.is_command:
        return NO_HEALTH_CHECK
    return HealthCheckOverrides(
        test=tuple(check.test or ()),
        interval=check.interval or 0,
        timeout=check.timeout or 0,
        start_period=check.start_period or 0,
        start_interval=check.start_interval or 0,
        retries=check.retries or 0,
    )


def container_config(service: Service, volumes: dict[str, GeneratedVolume], *, keeps_hostname: bool) -> ServiceConfig:
    """Return the part of the lithos container config that a service shares with its `before-deploy` command."""
    spec = service.spec
    hostname, default_hostname = process.hostname(service), process.default_hostname(service)
    process.check_process(service)
    network_mode.check_on_cluster(service)
    is_on_host = network_mode.is_on_host_network(service)
    if not is_on_host:
        networks.warn_of_closed_ports(service)
    _check_sandbox(service)
    _warn_of_capped_ulimits(service)
    policy = process.policy_on_cluster(service)
    healthy = sorted(name for name, one in spec.depends_on.items() if one.condition == "service_healthy")
    is_shared = network_mode.shares_network(service) and not is_on_host
    encrypt = service.target.encrypt
    return ServiceConfig(
        hostname=hostname or default_hostname,
        unique_hostname=hostname is None and not keeps_hostname,
        stateful_hostname=service.target.kept_hostnames.get(service.name, None if hostname else default_hostname),
        pid_1=True,
        init=bool(spec.init),
        kill_if_unhandled=spec.stop_grace_period is None,
        sysctls=process.sysctls(service),
        restart=None if service.is_command else policy.condition,
        restart_limit=None if service.is_command else policy.limit,
        depends_on=() if service.is_command else healthy,
        writable_root=not spec.read_only,
        discard_output=spec.logging.driver == "none",
        kill_timeout=spec.stop_grace_period,
        memory_limit=spec.limits.memory,
        cpu_quota=spec.limits.cpus,
        cpu_shares=max(spec.cpu_shares or 0, 0) or None,
        pids_limit=spec.limits.pids,
        ulimits=spec.ulimits,
        drop_capabilities=privileges.bare_capabilities(spec.cap_drop),
        add_capabilities=privileges.added_capabilities(service),
        set_id=privileges.uses_set_id(service),
        networks=networks.network_names(service),
        internal=networks.is_internal(service),
        extra_hosts=networks.addresses_by_name(service),
        host_network=is_on_host,
        shared_network=network_mode.group_name(service) if is_shared else None,
        dns=network_mode.network_owner(service).spec.dns,
        dns_search=network_mode.network_owner(service).spec.dns_search,
        volumes=dict(sorted((volumes | network_mode.anchor_volume(service)).items())),
        # lithos strips one trailing newline from a decrypted variable.
        secret_environ={name: encrypt(name, os.fsencode(f"{text}\n")) for name, text in sorted(spec.variables.items())},
        writable_root_on_disk=not spec.read_only,
        hidden_files=GENERATED_FILES,
    )


def _warn_of_capped_ulimits(service: Service) -> None:
    for name, limit in service.spec.ulimits.items():
        hard = limit if isinstance(limit, int) else limit.hard
        if name in _USUAL_HARD_LIMITS and not 0 <= hard <= _USUAL_HARD_LIMITS[name]:
            setting = f"Limit{name.upper()}={'infinity' if hard < 0 else hard}"
            problem = f"`{name}` is capped at the limit of lithos, which is {_USUAL_HARD_LIMITS[name]} by default"
            remedy = f"set `{setting}` with `systemctl edit lithos` on the nodes, and restart lithos and this service"
            service.warn(("ulimits", name), f"{problem}; to raise it, {remedy}")


def _check_sandbox(service: Service) -> None:
    spec = service.spec
    limits = service.spec.limits
    for key, is_short, what, needed in (
        ("mem_limit", spec.mem_limit, "this much memory", Allowances(memory=limits.memory)),
        ("pids_limit", spec.pids_limit, "this many processes", Allowances(pids=limits.pids)),
    ):
        service.require_allowance((key,) if is_short else ("deploy", "resources", "limits"), what, needed, "lower it")


def extension_command(value: Any) -> list[str]:
    """Read a command in `x-manor`: a list, or a string, which runs in a shell if it needs one. Raises ValueError."""
    if isinstance(value, str) and value.strip():
        return ["/bin/sh", "-ec", value] if re.search(r"[|&;<>$`*\n]|^\w+=", value.strip()) else shlex.split(value)
    if isinstance(value, list) and value and all(isinstance(word, str) for word in value):
        return value
    raise ValueError("not a command; write a string, or a list of strings")
