"""The results of validation: findings, resolved instances and the desired state."""

from __future__ import annotations

import functools
import ipaddress
import json
from collections.abc import Mapping, Sequence
from enum import Enum
from pathlib import Path
from typing import Final

from msgspec import Struct

from manor.host.kernel.id_map import IdMap, to_outside
from manor.host.lithos_files.container import ContainerConfig, DataVolume, Persistent, Probe, Volume, capability_names
from manor.host.lithos_files.field_types import InstanceName, OptionPath
from manor.host.lithos_files.processes import ProcessEntry
from manor.host.lithos_files.sandbox import SandboxConfig

# Docker's default set without MKNOD.
OWN_ROOT_CAPABILITIES: Final = (
    "AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "NET_BIND_SERVICE", "NET_RAW", "SETFCAP",
    "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT",
)  # fmt: skip

# --- findings ---------------------------------------------------------------------------------------------------------


class SourceFile(Enum):
    """The file a finding points into."""

    SANDBOX = "sandbox"
    PROCESSES = "processes"  # paths begin with the name of the entry
    CONTAINER = "container"


class ConfigIssue(Struct, frozen=True):
    """An error, or with `warning` something a person should know."""

    file: SourceFile
    path: OptionPath
    text: str
    warning: bool = False


class AnonymousVolume(ConfigIssue, frozen=True):
    """The warning about a volume without a name. A Compose project needs another remedy than the one in `text`."""

    @staticmethod
    def cause(mount_point: str) -> str:
        return f"volume `{mount_point}` is anonymous: its data is lost when the instance is replaced or moved"


def container(path: OptionPath | str, text: str, *, warning: bool = False) -> ConfigIssue:
    return ConfigIssue(SourceFile.CONTAINER, (path,) if isinstance(path, str) else path, text, warning)


def processes(path: OptionPath, text: str, *, warning: bool = False) -> ConfigIssue:
    return ConfigIssue(SourceFile.PROCESSES, path, text, warning)


def sandbox(path: OptionPath, text: str, *, warning: bool = False) -> ConfigIssue:
    return ConfigIssue(SourceFile.SANDBOX, path, text, warning)


# --- instances --------------------------------------------------------------------------------------------------------


class Identity(Struct, frozen=True):
    """Ids as seen inside; empty maps mean that no user namespace is used."""

    uid: int
    gid: int
    uid_map: IdMap
    gid_map: IdMap

    @property
    def on_host(self) -> tuple[int, int]:
        """Return the host uid and gid. Validation has ensured that both are mapped."""
        uid = to_outside(self.uid_map, self.uid) if self.uid_map else self.uid
        return uid, to_outside(self.gid_map, self.gid) if self.gid_map else self.gid


class Address(Struct, frozen=True, order=True):
    """What identifies a shared socket on the host."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @classmethod
    @functools.cache
    def parse(cls, text: str) -> Address:
        """Parse the result of str(). Raises ValueError for anything else."""
        host, _, port = text.rpartition(":")
        return cls(str(ipaddress.ip_address(host.strip("[]"))), int(port))


class Port(Struct, frozen=True, kw_only=True):
    """A socket one instance gets at `fd`."""

    address: Address
    fd: int
    backlog: int = 128
    reuse_port: bool = False
    non_block: bool = False

    @property
    def shared(self) -> bool:
        return not self.reuse_port


class HostPath(Struct, frozen=True, kw_only=True):
    """A path on the host. `beneath` is looked up below `base` without following any symbolic link."""

    base: str
    beneath: str

    @property
    def path(self) -> str:
        return f"{self.base.rstrip('/')}/{self.beneath}" if self.beneath else self.base


class PlannedVolume(Struct, frozen=True, kw_only=True):
    """One volume of one instance. host is for !Readonly and !Persistent; owner is in ids of the host."""

    mount_point: str
    volume: Volume
    host: HostPath | None = None
    owner: tuple[int, int] = (0, 0)
    must_exist: bool = False  # it has had data, so this start may not create it


class ResolvedProbe(Struct, frozen=True, kw_only=True):
    """A probe with its variables filled in. port is for tcp and http."""

    probe: Probe
    port: int | None
    interval_s: float


class Instance(Struct, frozen=True, kw_only=True):
    """A validated instance with its variables substituted.

    Attributes:
        config: canonical JSON of its entry; a container started with a different one is replaced.
        limits: its sandbox.
        environ: its environment, without `pid_variables`, whose value is the main process's PID.
    """

    name: InstanceName
    config: str
    entry: ProcessEntry
    container: ContainerConfig
    limits: SandboxConfig
    image: Path
    identity: Identity
    arguments: tuple[str, ...]
    environ: tuple[tuple[str, str], ...]
    pid_variables: tuple[str, ...]
    ports: tuple[Port, ...]
    volumes: tuple[PlannedVolume, ...]
    readiness: ResolvedProbe | None
    health: ResolvedProbe | None
    after: tuple[str, ...]
    sandbox_settings: Mapping[str, str] = {}  # see `sandbox_changes.py`

    @property
    def writes_to_host(self) -> bool:
        return any(isinstance(volume, Persistent) for volume in self.container.volumes.values())

    @property
    def named_volumes(self) -> list[str]:
        """Return the named volumes that it mounts, as `SANDBOX/NAME`."""
        volumes = (volume for volume in self.container.volumes.values() if isinstance(volume, DataVolume))
        return sorted({f"{self.name.sandbox}/{volume.name}" for volume in volumes if volume.name is not None})

    @property
    def memory_limit(self) -> int | None:
        return self.container.memory_limit or self.limits.memory_limit

    @property
    def pids_limit(self) -> int | None:
        return self.container.pids_limit or self.limits.pids_limit

    @property
    def writable_root_size(self) -> int:
        return self.container.writable_root_size or self.limits.writable_root_size

    @property
    def disk_layer_size(self) -> int:
        limits = self.limits
        return self.container.writable_root_size or max(limits.writable_root_disk_size, limits.writable_root_size)

    @property
    def capabilities(self) -> tuple[str, ...]:
        """Return the capabilities without `CAP_`.

        With `own-ids`, root also gets the usual ones, in its user namespace.
        """
        return self.capabilities_of(self.identity.uid)

    @property
    def set_id(self) -> bool:
        """Return whether set-id programs and file capabilities take effect.

        If the sandbox forbids that, it runs without.
        """
        return self.container.set_id and self.limits.allow_set_id and self.limits.own_ids

    def capabilities_of(self, uid: int) -> tuple[str, ...]:
        is_own_root = self.limits.own_ids and uid == 0
        allowed = {*self.limits.kept_capabilities, *(OWN_ROOT_CAPABILITIES if is_own_root else ())}
        dropped = capability_names(self.container.drop_capabilities) - capability_names(self.container.add_capabilities)
        return tuple(sorted(allowed - dropped))


def start_line(name: str, command: Sequence[str]) -> str:
    """Format the log marker for a process start."""
    return f'Starting "{name}": {" ".join(json.dumps(word, ensure_ascii=False) for word in command)}'


# --- the whole machine ------------------------------------------------------------------------------------------------


class Broken(Struct, frozen=True):
    """A configured instance that failed validation. Its running container, if any, is left alone."""

    image: str
    config: str
    reason: str
    layer_pool: str = ""


class LayerPools(Struct, frozen=True):
    """Where a sandbox's kept writable layers are, and how many of them each pool keeps."""

    volumes_dir: str
    sizes: Mapping[str, int]


class DesiredState(Struct, frozen=True, kw_only=True):
    """A snapshot of this machine's desired state, from its config files.

    Attributes:
        instances, broken: by name.
        kept: sandboxes of which nothing is stopped, since their files cannot be read; None: all.
        layer_pools: by sandbox, for those whose processes file exists and can be read.
    """

    instances: Mapping[str, Instance] = {}
    broken: Mapping[str, Broken] = {}
    kept: frozenset[str] | None = frozenset()
    layer_pools: Mapping[str, LayerPools] = {}

    def keeps(self, sandbox: str) -> bool:
        return self.kept is None or sandbox in self.kept
