"""Translate how a service's process runs: its command, environment, health check and limits.

What depends on the image (user names, PATH, the default command) goes to vagga's `!ImageConfig`. The rest is a lithos
container config that extends the result.
"""

from __future__ import annotations

import os
import re
import shlex
from typing import Any, Final

import msgspec

from manor.deploy.compose.network_mode import anchor_volume, network_owner
from manor.deploy.compose.networks import network_options
from manor.deploy.compose.parser.model import Data
from manor.deploy.compose.ports import domains_on_image_port, listening_ports
from manor.deploy.compose.privileges import privilege_options
from manor.deploy.compose.process import process_options, start_rules
from manor.deploy.compose.service import Service
from manor.deploy.compose.yaml_output import Tagged, given
from manor.model.allowances import Allowances

NO_HEALTH_CHECK: Final = {"test": ["NONE"]}
_USUAL_HARD_LIMITS: Final = {"memlock": 8 * 2**20, "msgqueue": 819_200, "nice": 0, "rtprio": 0}  # of a systemd service


def image_overrides(service: Service) -> Data:
    """Return the options of `!ImageConfig`."""
    spec = service.spec
    ports = listening_ports(service)
    # A worker often shares an image, and its EXPOSE, with a server. So an image's port counts only for its own command.
    is_unchanged_server = service.awaited_as and not spec.command and spec.entrypoint is None
    ready_port = next((port.removesuffix("/tcp") for port in ports if port.endswith("/tcp")), None)
    options = {
        "user": spec.user or None,
        "groups": spec.group_add,
        "work-dir": spec.working_dir or None,
        "search-path": spec.environment.get("PATH"),
        "unset-environ": sorted(spec.environment.keys() - spec.variables.keys()),
        "stop-signal": spec.stop_signal,
        "expose": ports,
        "health-check": _health_check(service),
        "start-rules": start_rules(service, ports),
        "ready-port": ready_port or ("exposed" if is_unchanged_server or domains_on_image_port(service) else None),
    }
    program = {"entrypoint": spec.entrypoint, "command": spec.command or None}  # Docker ignores an empty command
    return {key: words for key, words in program.items() if words is not None} | given(options)


def _health_check(service: Service) -> Data:
    check = service.spec.healthcheck
    if check.disable or service.is_command:
        return NO_HEALTH_CHECK
    options = {
        "test": check.test,
        "interval": check.interval,
        "timeout": check.timeout,
        "start-period": check.start_period,
        "start-interval": check.start_interval,
        "retries": check.retries,
    }
    return given(options)


def container_config(service: Service, volumes: dict[str, Tagged]) -> Data:
    """Return the lithos container config, without `extends` and `kind`."""
    spec = service.spec
    limits = service.spec.limits
    environment = sorted(spec.variables.items())
    options = {
        **process_options(service),
        "writable-root": False if spec.read_only else None,
        "discard-output": spec.logging.driver == "none" or None,
        "kill-timeout": spec.stop_grace_period,
        "memory-limit": limits.memory,
        "cpu-quota": limits.cpus,
        "cpu-shares": max(spec.cpu_shares or 0, 0) or None,
        "pids-limit": limits.pids,
        "ulimits": {name: msgspec.to_builtins(limit) for name, limit in spec.ulimits.items()},
        **privilege_options(service),
        **network_options(service),
        "dns": network_owner(service).spec.dns,
        "dns-search": network_owner(service).spec.dns_search,
        "volumes": dict(sorted((volumes | anchor_volume(service)).items())),
        # lithos strips one trailing newline from a decrypted variable
        "secret-environ": {
            name: service.target.encrypt(name, os.fsencode(f"{value}\n")) for name, value in environment
        },
    }
    _check_sandbox(service)
    _warn_of_capped_ulimits(service)
    return given(options)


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
