"""Set up and tear down what all containers of a master share: directories, /dev and the parent cgroup."""

from __future__ import annotations

import contextlib
import errno
import functools
import grp
import os
import resource
import shutil
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from manor.host.container.launch import INIT, INIT_INSIDE
from manor.host.kernel import cgroups, mounts
from manor.host.kernel.files import UNFINISHED, locked_directory
from manor.host.lithos_files.master_config import MasterConfig, Places
from manor.lithos.errors import Fatal
from manor.lithos.validation.report import find_programs

# The hierarchies in which every instance has a group of its own; v2 has one for all of them.
CONTROLLERS: Final = ("cpu", "cpuacct", "memory", "pids", "blkio", "freezer", "name")
OWN_GROUP_V2: Final = "lithos_tree.scope"
MADE_WITH_PARENTS: Final = (Path("/run"), Path("/var/log"))
READERS_OF_LOGS: Final = "adm"
DISK_FAULTS: Final = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO)
OPEN_FILES_MAX: Final = Path("/proc/sys/fs/nr_open")

NOTIFY_DIRECTORY: Final = "/dev/.lithos-notify"
CONSOLE: Final = "/dev/console"
DEVICES: Final = {"null": (1, 3), "zero": (1, 5), "full": (1, 7), "random": (1, 8), "urandom": (1, 9), "tty": (5, 0)}
LINKS: Final = {
    "ptmx": "pts/ptmx",
    "fd": "/proc/self/fd",
    "stdin": "/proc/self/fd/0",
    "stdout": "/proc/self/fd/1",
    "stderr": "/proc/self/fd/2",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """The paths, master config and cgroup layout of this machine."""

    places: Places
    config: MasterConfig
    layout: cgroups.Layout

    def cgroup_path(self, group: str) -> str:
        return f"/{self.config.cgroup_name}/{group}"


def prepare(config: MasterConfig, places: Places) -> Host:
    """Create the shared directories and /dev. Raises Fatal, with exit status 127 for missing programs."""
    find_programs()
    try:
        host = Host(places=places, config=config, layout=cgroups.layout())
    except FileNotFoundError as error:
        raise Fatal(f"{error.strerror}; mount the cgroups") from error
    _allow_open_files()
    _make_directories(places)
    with host_lock(places):
        _make_devices(places)
    return host


def _allow_open_files() -> None:
    """Raise RLIMIT_NOFILE as far as possible, because it caps `fileno-limit`."""
    most, hard = int(OPEN_FILES_MAX.read_text()), resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    with contextlib.suppress(ValueError):  # root may lack CAP_SYS_RESOURCE
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
        return
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def require_root(program: str) -> None:
    """Raise Fatal unless we are root."""
    if os.geteuid() != 0:
        raise Fatal(f"{program} must run as root; use sudo")


# --- directories ------------------------------------------------------------------------------------------------------


def _make_directories(places: Places) -> None:
    """Create the runtime directories and, unless their disks are full or read-only, the others. Raises Fatal."""
    for path in (places.runtime, places.state, places.logs):
        with_parents = any(path.is_relative_to(parent) for parent in MADE_WITH_PARENTS)
        _make(path, with_parents=with_parents, can_wait=path != places.runtime)
    for path, mode in (
        (places.records, 0o755),
        (places.devices, 0o755),
        (places.metrics, 0o755),
        (places.notify, 0o755),
        (places.filters, 0o700),
        (places.id_ranges, 0o755),
        (places.layers, 0o700),
        (places.kept_roots, 0o700),
    ):
        _make(path, mode=mode)
    if places.logs.exists():
        _make(places.logs / "config", mode=0o750, can_wait=True)
        with contextlib.suppress(OSError):  # tried again for each log
            make_log_directory(places.output)


def make_log_directory(path: Path) -> None:
    """Create a directory for the readers of logs, if it is missing. Raises OSError."""
    with contextlib.suppress(FileExistsError):
        path.mkdir(mode=0o750, parents=True)
        os.chown(path, 0, log_readers())


@functools.cache
def log_readers() -> int:
    """Return the group that may read logs."""
    try:
        return grp.getgrnam(READERS_OF_LOGS).gr_gid
    except KeyError:
        return 0


def _make(path: Path, *, with_parents: bool = False, mode: int = 0o755, can_wait: bool = False) -> None:
    try:
        path.mkdir(mode=mode, parents=with_parents, exist_ok=True)
    except FileExistsError:
        raise Fatal(f"{path} exists and is not a directory; move it away, or name another in master.yaml") from None
    except OSError as error:
        if can_wait and error.errno in DISK_FAULTS:
            return
        remedy = "its filesystem must be writable" if error.errno in DISK_FAULTS else "make its parent first"
        raise Fatal(f"cannot create the directory {path}: {error.strerror}; {remedy}") from error


def is_on_tmpfs(path: Path) -> bool:
    """Return whether the path is on an in-memory filesystem."""
    real = os.path.realpath(path)
    above = [m for m in mounts.read_mounts() if real == m.target or real.startswith(m.target.rstrip("/") + "/")]
    return bool(above) and max(above, key=lambda mount: len(mount.target)).fstype in ("tmpfs", "ramfs")


# --- devices ----------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def host_lock(places: Places) -> Iterator[None]:
    """Serialise setup and teardown, because a lithos_cmd may start while a master stops.

    The locked directory is private to root; any user who could open it could block us.
    """
    with locked_directory(places.filters):
        yield


def fill_devices(directory: Path) -> None:
    """Create the nodes, links and mount points of a /dev. Raises OSError."""
    for name, numbers in DEVICES.items():
        os.mknod(directory / name, 0o666 | stat.S_IFCHR, os.makedev(*numbers))
        (directory / name).chmod(0o666)  # whatever the umask is
    for name in ("pts", "shm", Path(NOTIFY_DIRECTORY).name):
        (directory / name).mkdir(mode=0o755)
    for name, target in LINKS.items():
        (directory / name).symlink_to(target)
    (directory / Path(CONSOLE).name).touch()  # to mount on


def _make_devices(places: Places) -> None:
    """Create the /dev of all containers: a read-only tmpfs with its own nodes and a copy of manor-init.

    Root in a container could chmod the host's nodes. After an upgrade a new tmpfs covers the old one, which running
    containers keep. Raises Fatal.
    """
    init = places.devices / Path(INIT_INSIDE).name
    try:
        if init.exists() and init.read_bytes() == Path(INIT).read_bytes():
            return
        mounts.mount("dev", places.devices, "tmpfs", mounts.MS_NOSUID, "mode=0755,size=8m")
        fill_devices(places.devices)
        shutil.copyfile(INIT, init)
        init.chmod(0o755)
        mounts.mount("none", places.devices, "none", mounts.MS_REMOUNT | mounts.MS_RDONLY | mounts.MS_NOSUID)
    except OSError as error:
        raise Fatal(f"cannot create the devices of containers: {error.filename}: {error.strerror}") from error


# --- teardown ---------------------------------------------------------------------------------------------------------


def take_down(host: Host) -> bool:
    """Remove what all containers share; False, and nothing done, while a lithos_cmd uses it."""
    places = host.places
    with host_lock(places):
        left = list(places.records.iterdir())
        if not all(path.name.startswith(UNFINISHED) for path in left):
            return False
        for path in left:  # temporary files of a killed writer
            path.unlink(missing_ok=True)
        while mounts.is_mount_point(places.devices):
            mounts.unmount(places.devices, lazy=True)
        for directory in (places.filters, places.id_ranges, places.database_lock):
            shutil.rmtree(directory, ignore_errors=True)
        for directory in (
            places.state,
            places.devices,
            places.notify,
            places.records,
            places.layers,
            places.kept_roots,
        ):
            with contextlib.suppress(OSError):
                directory.rmdir()
        return True


def join_group(host: Host) -> None:
    """Enter our group; on v2 a leaf of it, since a group with processes cannot have controlled children."""
    name = host.config.cgroup_name
    try:
        if host.layout.kind is not cgroups.Kind.V2:
            cgroups.join(f"/{name}", CONTROLLERS, at=host.layout)
        elif not cgroups.groups_of().get("", "").startswith(f"/{name}/"):
            cgroups.join(f"/{name}/{OWN_GROUP_V2}", at=host.layout)
    except OSError as error:
        raise Fatal(f"cannot join the cgroup {error.filename or name}: {error.strerror}") from error


def leave_group(host: Host, *, and_remove: bool) -> None:
    """Leave the master's cgroup at shutdown. Pass `and_remove` only if no lithos_cmd is running."""
    for hierarchy in host.layout.hierarchies:
        with contextlib.suppress(OSError):
            (hierarchy / "cgroup.procs").write_text(str(os.getpid()))
    if and_remove:
        with contextlib.suppress(OSError):
            cgroups.remove(f"/{host.config.cgroup_name}", at=host.layout)
