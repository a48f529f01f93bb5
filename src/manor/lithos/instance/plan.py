"""Build a container's launch plan and environment."""

from __future__ import annotations

import resource
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal, get_args

from manor.host.container.launch import WITH_INIT
from manor.host.container.plan import Mount, Plan, capability_mask
from manor.host.kernel.id_map import format_map
from manor.host.kernel.sysctls import sysctl_path
from manor.host.lithos_files.container import (
    SYSTEMD_VARIABLES,
    ContainerConfig,
    DataVolume,
    ImagePath,
    Persistent,
    Readonly,
    RootDir,
    SecretFile,
    Secrets,
    Statedir,
    Tmpfs,
    Ulimit,
    UlimitName,
)
from manor.lithos.instance.host import CONSOLE, NOTIFY_DIRECTORY
from manor.lithos.instance.hostname import hostname_of
from manor.lithos.validation.results import Instance, PlannedVolume
from manor.lithos.validation.volumes import volume_above

UMASK: Final = 0o022
UNLIMITED: Final = 2**64 - 1  # RLIM_INFINITY
HOSTS: Final = "/etc/hosts"
RESOLV_CONF: Final = "/etc/resolv.conf"
NOTIFY_SOCKET: Final = f"{NOTIFY_DIRECTORY}/socket"
LISTEN_FDS, LISTEN_FDNAMES, LISTEN_PID = SYSTEMD_VARIABLES


@dataclass(frozen=True, slots=True, kw_only=True)
class Prepared:
    """What was prepared on the host for one start.

    Attributes:
        files: the directory with `hosts`, `resolv.conf` and `secrets`.
        covered: the paths, such as /etc/hosts, at which the file of that name in `files` is mounted.
        secrets: decrypted environment variables.
        terminal: the terminal shared with the caller.
    """

    image: Path
    state_dir: Path
    files: Path
    devices: Path
    filters: Sequence[str]
    notify: Path | None
    covered: Sequence[str]
    term: str
    secrets: Mapping[str, str] = field(default_factory=dict, repr=False)
    terminal: str | None = None
    more_arguments: Sequence[str] = ()


def container_plan(instance: Instance, prepared: Prepared) -> Plan:
    """Build the launch plan. With `own-ids`, the caller replaces its mounts with those of `rootfs.py`."""
    config, who = instance.container, instance.identity
    plan = Plan(
        mounts=(
            ("read-only", (str(prepared.image), ""), "/", 0, 0),
            *device_mounts(prepared),
            *_mounts(instance, prepared),
        ),
        argv=(*(WITH_INIT if config.init else ()), config.executable, *instance.arguments, *prepared.more_arguments),
        environment=environment(instance, term=prepared.term, secrets=prepared.secrets),
        pid_variables=(*instance.pid_variables, *((LISTEN_PID,) if config.socket_activated else ())),
        directory=config.workdir,
        umask=UMASK,
        limits=tuple(_resource_limits(config)),
        filters=tuple(prepared.filters),
        user=(who.uid, who.gid, *config.supplementary_groups),
        ids=(format_map(who.uid_map), format_map(who.gid_map)) if who.uid_map and not instance.limits.own_ids else None,
        capabilities=capability_mask(instance.capabilities),
        namespaces=("uts", "cgroup"),
        system=True,
        pid_1=config.pid_1,
        sysctls=tuple((sysctl_path(name), value) for name, value in config.sysctls.items()),
        group="own" if prepared.terminal is None else "terminal",
        restart_s=config.restart_timeout if config.restart_process_only and not instance.name.is_command else None,
    )
    if (hostname := hostname_of(instance)) is not None:
        plan["hostname"] = hostname
    if instance.set_id:
        plan["set_id"] = capability_mask(instance.capabilities_of(0))
    elif config.pid_1 and any(hook.user for hook in (*config.post_start, *config.pre_stop)):
        plan["exec_root"] = capability_mask(instance.capabilities_of(0))
    return plan


def environment(instance: Instance, *, term: str, secrets: Mapping[str, str]) -> tuple[str, ...]:
    """Return the main process's environment as `NAME=value`, except for the variables that hold its PID.

    As in Docker, the config's variables replace the defaults: Next.js, for one, listens on `$HOSTNAME`.
    """
    config = instance.container
    lacks_terminal = config.networks and term == "dumb"  # Docker sets no TERM then
    variables = {**({} if lacks_terminal else {"TERM": term}), "HOME": "/"}
    if (hostname := hostname_of(instance)) is not None:
        variables["HOSTNAME"] = hostname
    variables.update(instance.environ)
    if config.socket_activated:
        variables[LISTEN_FDS] = str(len(config.socket_activated))
        variables[LISTEN_FDNAMES] = ":".join(config.socket_activated)
    variables |= secrets
    variables |= {"LITHOS_NAME": str(instance.name), "LITHOS_CONFIG": instance.entry.config}
    if config.wants_notify_socket:
        variables["NOTIFY_SOCKET"] = NOTIFY_SOCKET
    if instance.health is not None and instance.health.probe.notify is not None:
        variables["WATCHDOG_USEC"] = str(round(instance.health.interval_s * 1_000_000))
    return tuple(f"{name}={value}" for name, value in variables.items())


def _resource_limits(config: ContainerConfig) -> Iterator[tuple[int, int, int]]:
    """Yield (resource, soft, hard), capped at the hard limits of lithos itself."""
    wanted: dict[UlimitName, int | Ulimit] = {"nofile": config.fileno_limit, **config.ulimits}
    for name, limit in wanted.items():
        number = get_args(UlimitName).index(name)
        values = (limit, limit) if isinstance(limit, int) else (limit.soft, limit.hard)
        soft, hard, most = (UNLIMITED if value < 0 else value for value in (*values, resource.getrlimit(number)[1]))
        yield number, min(soft, most), min(hard, most)


def device_mounts(prepared: Prepared) -> Iterator[Mount]:
    """Yield /dev and the mounts of lithos inside it."""
    yield ("device", (str(prepared.devices), ""), "/dev", 0, 0)
    if prepared.notify is not None:
        yield ("read-only", (str(prepared.notify), ""), NOTIFY_DIRECTORY, 0, 0)
    if prepared.terminal is not None:
        yield ("device", (prepared.terminal, ""), CONSOLE, 0, 0)


def _mounts(instance: Instance, prepared: Prepared) -> Iterator[Mount]:
    for path in prepared.covered:
        yield ("read-only", (str(prepared.files), Path(path).name), path, 0, 0)
    for number, volume in enumerate(instance.volumes):
        if isinstance(getattr(volume_above(instance.volumes, volume.mount_point), "volume", None), Tmpfs):
            yield ("directory", None, volume.mount_point, 0o755, 0)  # the tmpfs is new and empty
        yield volume_mount(volume, number, prepared)


def volume_mount(planned: PlannedVolume, number: int, prepared: Prepared) -> Mount:
    volume, place = planned.volume, planned.mount_point
    match volume:
        case Tmpfs():
            return ("tmpfs", None, place, volume.mode, volume.size)
        case ImagePath():
            return ("read-only", (str(prepared.image), volume.path.strip("/")), place, 0, 0)
        case RootDir():  # `rootfs.py` mounts it from the overlay
            return ("directory", None, place, 0o755, 0)
        case Statedir():
            return ("writable", (str(prepared.state_dir), volume.path.strip("/")), place, 0, 0)
        case Secrets() | SecretFile():
            return ("read-only", (str(prepared.files), f"secrets/{number}"), place, 0, 0)
        case Readonly() | Persistent() | DataVolume():
            assert planned.host is not None
            read_only = volume.read_only if isinstance(volume, DataVolume) else isinstance(volume, Readonly)
            kind: Literal["read-only", "writable"] = "read-only" if read_only else "writable"
            subpath = f"/{volume.subpath}" if isinstance(volume, DataVolume) and volume.subpath else ""
            return (kind, (planned.host.base, planned.host.beneath + subpath), place, 0, 0)
