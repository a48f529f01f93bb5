"""Translate how a service's process runs: its command, environment, health check and limits.

What depends on the image (user names, PATH, the default command) goes to vagga's `!ImageConfig`. The rest is a lithos
container config that extends the result.
"""

from __future__ import annotations

import os
import re
import shlex
from typing import Any, Final

from manor.compose.parser.model import Data
from manor.compose.ports import listening_ports
from manor.compose.service import Service
from manor.compose.yaml_output import Tagged, given
from manor.lithos.validation.results import OWN_ROOT_CAPABILITIES

NO_HEALTH_CHECK: Final = {"test": ["NONE"]}


def image_overrides(service: Service) -> Data:
    """Return the options of `!ImageConfig`."""
    check = {key.replace("_", "-"): value for key, value in service.data.get("healthcheck", {}).items()}
    check = {key: value for key, value in check.items() if key != "start-interval" and not key.startswith("x-")}
    if check.pop("disable", False) or service.is_command:
        check = NO_HEALTH_CHECK
    ports = listening_ports(service)
    # A worker often shares an image, and its EXPOSE, with a server. So an image's port counts only for its own command.
    is_unchanged_server = service.awaited_as and service.get("command", "entrypoint") is None
    ready_port = next((port.removesuffix("/tcp") for port in ports if port.endswith("/tcp")), None)
    options = {
        "user": service.get("user") or None,
        "groups": service.get("group_add"),
        "work-dir": service.get("working_dir") or None,
        "search-path": service.get("environment.PATH"),
        "stop-signal": service.get("stop_signal"),
        "expose": ports,
        "health-check": check,
        "ready-port": ready_port or ("exposed" if is_unchanged_server else None),
    }
    return {key: words for key in ("entrypoint", "command") if (words := service.get(key)) is not None} | given(options)


def container_config(service: Service, volumes: dict[str, Tagged]) -> Data:
    """Return the lithos container config, without `extends` and `kind`."""
    environment = sorted(pair for pair in service.data.get("environment", {}).items() if pair[1] is not None)
    options = {
        "writable-root": False if service.get("read_only") else None,
        "kill-timeout": service.get("stop_grace_period"),
        "memory-limit": _limit(service.get("mem_limit", "deploy.resources.limits.memory")),
        "cpu-quota": _limit(service.get("cpus", "deploy.resources.limits.cpus")),
        "cpu-shares": _limit(service.get("cpu_shares")),
        "pids-limit": _limit(service.get("pids_limit", "deploy.resources.limits.pids")),
        "ulimits": service.get("ulimits"),
        "drop-capabilities": _capabilities(service, "cap_drop"),
        "add-capabilities": _capabilities(service, "cap_add"),
        "extra-hosts": _extra_hosts(service),
        "dns": service.get("dns"),
        "dns-search": service.get("dns_search"),
        "volumes": dict(sorted(volumes.items())),
        # lithos strips one trailing newline from a decrypted variable
        "secret-environ": {
            name: service.target.encrypt(name, os.fsencode(f"{value}\n")) for name, value in environment
        },
    }
    if more := ", ".join(sorted(set(_capabilities(service, "cap_add")) - set(OWN_ROOT_CAPABILITIES))):
        service.require_sandbox(("cap_add",), f"adding {more}", f"capabilities: [{more}]")
    return given(options)


def extension_command(value: Any) -> list[str]:
    """Read a command in `x-manor`: a list, or a string, which runs in a shell if it needs one. Raises ValueError."""
    if isinstance(value, str) and value.strip():
        return ["/bin/sh", "-ec", value] if re.search(r"[|&;<>$`*\n]|^\w+=", value.strip()) else shlex.split(value)
    if isinstance(value, list) and value and all(isinstance(word, str) for word in value):
        return value
    raise ValueError("not a command; write a string, or a list of strings")


def _limit(value: float | None) -> float | None:
    """Zero and -1 mean no limit."""
    return value if value and value > 0 else None


def _capabilities(service: Service, key: str) -> list[str]:
    return [name.upper().removeprefix("CAP_") for name in service.data.get(key, ())]


def _extra_hosts(service: Service) -> dict[str, str]:
    hosts = {}
    for index, entry in enumerate(service.data.get("extra_hosts", ())):
        name, _, address = entry.partition("=")
        if address == "host-gateway":
            service.warn(("extra_hosts", index), f"`{name}` is left out, as a service can run on any node; name an IP")
        else:
            hosts[name] = address
    return hosts
