"""The public Python API of lithos: read its config files, status.json and container logs.

    read_master(path)                     master.yaml; `Places.of` derives the other paths
    sandbox_of(places, role)              a role's sandbox file, or the default sandbox
    read_processes(path)                  PROCESSES_DIR/NAME.yaml
    read_container(image, path)           a container config inside an image
    read_status(path)                     RUNTIME_DIR/status.json
    output_files(places.output, sandbox)  log files, which an `OutputReader` reads and follows

Config readers return a `Document` (the value with source positions) or raise ConfigError with all problems. Checks
across files are in `validation/`.
"""

from __future__ import annotations

import glob
import os
import re
from pathlib import Path
from typing import Final

import msgspec

from manor.config.dialect import LITHOS
from manor.config.errors import Position
from manor.config.loader import ConfigError, Document, Problem, load, load_file
from manor.host.lithos_files.applied_schedule import (
    APPLIED_SCHEDULE_FILE,
    AppliedSchedule,
    ScheduledDaemon,
    read_applied_schedule,
)
from manor.host.lithos_files.bound_secrets import bind_secret, encrypt_secret
from manor.host.lithos_files.container import ContainerConfig
from manor.host.lithos_files.container_file import Warn, load_container_file, read_container
from manor.host.lithos_files.default_sandbox import DefaultSandbox
from manor.host.lithos_files.field_types import InstanceName, is_process_name
from manor.host.lithos_files.ingress_ports import INGRESS_PORTS_FILE, IngressPort
from manor.host.lithos_files.job_results import read_job_result
from manor.host.lithos_files.killed_servers import read_killed_servers
from manor.host.lithos_files.master_config import DEFAULT_MASTER_CONFIG, MasterConfig, Places
from manor.host.lithos_files.output import PARTS_MAX, Line, OutputReader, Written, first_time, output_files
from manor.host.lithos_files.processes import ProcessEntry, ProcessesConfig, name_problems
from manor.host.lithos_files.running_commands import RunningCommand, running_commands
from manor.host.lithos_files.sandbox import (
    DEFAULT_SANDBOX_KEY,
    DEFAULT_SANDBOX_PUBLIC_KEY,
    DEFAULT_SANDBOX_TEXT,
    OWN_IDS_COUNT,
    ROLE_PLACEHOLDER,
    SET_ID_LINE,
    SandboxConfig,
    default_sandbox_problems,
)
from manor.host.lithos_files.service_map_file import standby_path
from manor.host.lithos_files.shipped_updates import ShippedFiles, ShippedUpdate, read_shipped_updates
from manor.host.lithos_files.state import InstanceStatus, MasterStatus, read_status
from manor.model.limits import SCHEDULE_AWAITED_S
from manor.model.names import is_plain_name
from manor.model.network.service_map import (
    HOST_NAME,
    MAX_WAIT_S_MAX,
    NODE_PORTS,
    READY_MAX,
    SERVICE_NUMBERS,
    SUBNET_NUMBERS,
    Backend,
    ClusterNode,
    MovedPort,
    Pause,
    Service,
    ServiceMap,
    parse_service_port,
)

__all__ = [
    "APPLIED_SCHEDULE_FILE",
    "DEFAULT_MASTER_CONFIG",
    "DEFAULT_SANDBOX_KEY",
    "DEFAULT_SANDBOX_PUBLIC_KEY",
    "DEFAULT_SANDBOX_TEXT",
    "HOST_NAME",
    "INGRESS_PORTS_FILE",
    "MAX_WAIT_S_MAX",
    "NODE_PORTS",
    "OWN_IDS_COUNT",
    "PARTS_MAX",
    "READY_MAX",
    "SCHEDULE_AWAITED_S",
    "SERVICE_NUMBERS",
    "SET_ID_LINE",
    "SUBNET_NUMBERS",
    "AppliedSchedule",
    "Backend",
    "ClusterNode",
    "ConfigError",
    "ContainerConfig",
    "DefaultSandbox",
    "IngressPort",
    "InstanceName",
    "InstanceStatus",
    "Line",
    "MasterConfig",
    "MasterStatus",
    "MovedPort",
    "OutputReader",
    "Pause",
    "Places",
    "ProcessEntry",
    "ProcessesConfig",
    "RunningCommand",
    "SandboxConfig",
    "ScheduledDaemon",
    "Service",
    "ServiceMap",
    "ShippedFiles",
    "ShippedUpdate",
    "Written",
    "active_sandbox_names",
    "bind_secret",
    "encrypt_secret",
    "first_time",
    "is_plain_name",
    "is_process_name",
    "load_container_file",
    "output_files",
    "parse_processes",
    "parse_service_port",
    "read_applied_schedule",
    "read_container",
    "read_default_sandbox",
    "read_job_result",
    "read_killed_servers",
    "read_master",
    "read_processes",
    "read_sandbox",
    "read_shipped_updates",
    "read_status",
    "running_commands",
    "sandbox_names",
    "sandbox_of",
    "standby_path",
    "volume_names",
]


SANDBOX_SUFFIX: Final = ".yaml"
DELIVERED_OBJECTS: Final = ".objects"


def read_master(path: Path = DEFAULT_MASTER_CONFIG) -> Document[MasterConfig]:
    return load_file(path, MasterConfig, LITHOS)


def sandbox_names(directory: Path) -> list[str]:
    """List the `*.yaml` files of a directory by name, sorted and unvalidated. Raises OSError."""
    return sorted(
        path.name.removesuffix(SANDBOX_SUFFIX)
        for path in directory.iterdir()
        if path.name.endswith(SANDBOX_SUFFIX) and not path.name.startswith((".", "#")) and path.is_file()
    )


def read_sandbox(path: Path, *, warn: Warn | None = None) -> Document[SandboxConfig]:
    """Read a sandbox file. Its file name must be a valid sandbox name."""
    name = path.name.removesuffix(SANDBOX_SUFFIX)
    _require_sandbox_name(name, path)
    document = load_file(path, SandboxConfig, LITHOS, warn=warn)
    return msgspec.structs.replace(document, value=document.value.for_role(name))


def read_default_sandbox(path: Path, *, warn: Warn | None = None) -> Document[SandboxConfig]:
    """Read the default sandbox, leaving `@{role}` in its paths."""
    document = load_file(path, SandboxConfig, LITHOS, warn=warn)
    if problems := [document.problem(*problem) for problem in default_sandbox_problems(document.value)]:
        raise ConfigError(problems)
    return document


def sandbox_of(places: Places, role: str, *, warn: Warn | None = None) -> Document[SandboxConfig]:
    """Read a role's own sandbox file, or else the default sandbox. Raises ConfigError if there is neither."""
    _require_sandbox_name(role, places.sandbox_file(role))
    path = places.effective_sandbox_file(role)
    if path != places.default_sandbox:
        return read_sandbox(path, warn=warn)
    document = read_default_sandbox(path, warn=warn)
    return msgspec.structs.replace(document, value=document.value.for_role(role))


def active_sandbox_names(places: Places) -> list[str]:
    """List the sandbox files, and the roles with a processes file or images in the default sandbox. Raises OSError."""
    names = sandbox_names(places.sandboxes)
    if not places.default_sandbox.exists():
        return names
    roles = sandbox_names(places.processes) if places.processes.is_dir() else []
    try:
        parts = read_default_sandbox(places.default_sandbox, warn=lambda _: None).value.image_dir.split(
            ROLE_PLACEHOLDER
        )
    except ConfigError:  # `sandbox_of` reports it for each role
        parts = []
    pattern = re.compile("([^/]+)".join(map(re.escape, parts)))
    for path in glob.glob("*".join(map(glob.escape, parts))):
        # Other sandboxes may keep their images in the same parent; an image directory is one that delivery created.
        if (found := pattern.fullmatch(path)) and os.path.isdir(os.path.join(path, DELIVERED_OBJECTS)):
            roles.append(found[1])
    return sorted({*names, *filter(is_plain_name, roles)})


def volume_names(sandbox: SandboxConfig) -> list[str]:
    """List the sandbox's named volumes on this machine. Needs no root. Raises OSError."""
    try:
        return sorted(filter(is_plain_name, os.listdir(sandbox.volumes_dir))) if sandbox.volumes_dir else []
    except FileNotFoundError:
        return []


def _require_sandbox_name(name: str, path: Path) -> None:
    if not is_plain_name(name):
        text = (
            f"sandbox name `{name}` is longer than 64 characters, or has characters other than letters, digits, `_.-`"
        )
        raise ConfigError([Problem(Position(str(path), 1, 1), f"{text}; rename the file", "Validation Error")])


def read_processes(path: Path, *, warn: Warn | None = None) -> Document[ProcessesConfig]:
    return _with_legal_names(load_file(path, ProcessesConfig, LITHOS, warn=warn))


def parse_processes(text: bytes, file: str, *, warn: Warn | None = None) -> Document[ProcessesConfig]:
    return _with_legal_names(load(text, file, ProcessesConfig, LITHOS, warn=warn))


def _with_legal_names(document: Document[ProcessesConfig]) -> Document[ProcessesConfig]:
    problems = [document.problem(path, text) for path, text in name_problems(document.value)]
    if problems:
        raise ConfigError(problems)
    return document
