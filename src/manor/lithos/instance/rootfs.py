"""Assemble the root filesystem of an `own-ids` container: overlay, volumes, /etc files and cgroup view.

All of it is mounted in a private mount namespace, from which the container is then launched, so it disappears with the
container. Mount points are resolved inside the new root and used by descriptor: no symlink in an image or a volume can
lead to the host.

manor-init joins the user namespace last. All other namespaces belong to the host's root, so the container's
capabilities do not extend to mounts or the network.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import posixpath
import shutil
import stat
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from manor.host.container.launch import INIT_INSIDE
from manor.host.container.plan import Mount, Source
from manor.host.kernel import cgroups, mounts
from manor.host.kernel.files import closing_fd, locked_directory
from manor.host.kernel.fs_credentials import FileIdentity, opening_files_as
from manor.host.kernel.rooted_paths import make_directories_inside, open_inside, open_parent_inside
from manor.host.lithos_files.container import (
    RESERVED_PLACES,
    DataVolume,
    ImagePath,
    Readonly,
    RootDir,
    SecretFile,
    Tmpfs,
    reserved_mount_point,
)
from manor.image_delivery.attributes import ATTRIBUTES_FILE
from manor.image_delivery.hard_links import LINKS_FILE
from manor.image_delivery.layers import LAYER_FILE
from manor.image_delivery.named_pipes import PIPES_FILE
from manor.image_delivery.privileges import PRIVILEGES_FILE
from manor.lithos.errors import StartRefused
from manor.lithos.instance.data_volumes import add_mount_point, prepare_volume, seeding_directory
from manor.lithos.instance.database_claims import checker_paths
from manor.lithos.instance.disk_layer import mount_temporary_layer
from manor.lithos.instance.first_files import record_first_files
from manor.lithos.instance.host import CONTROLLERS, fill_devices
from manor.lithos.instance.image_layers import MOUNT_FLAGS, ROOT, Layer, mount_overlay
from manor.lithos.instance.own_ids import IdMappingUnsupported, bind_source, user_namespace
from manor.lithos.instance.plan import HOSTS, Prepared, device_mounts, volume_mount
from manor.lithos.log import log
from manor.lithos.network.hosts_file import COPIED
from manor.lithos.validation.results import Instance, PlannedVolume
from manor.lithos.validation.volumes import volume_above

# Each describes one layer, not the root.
LISTINGS: Final = (f"/{LAYER_FILE}", f"/{ATTRIBUTES_FILE}", f"/{LINKS_FILE}", f"/{PIPES_FILE}", f"/{PRIVILEGES_FILE}")
SHM: Final = "/dev/shm"
# This is Docker's default size.
SHM_BYTES: Final = 64 * 2**20
# The group `tty` has this id in every distribution.
TTY_GROUP: Final = 5
BYTES_PER_INODE: Final = 4096
CGROUP_VIEW: Final = "/sys/fs/cgroup"
# A container sees the controllers that a JVM reads.
VISIBLE_V1_CONTROLLERS: Final = frozenset({"cpu", "cpuacct", "cpuset", "memory", "pids"})

_master_cgroups = functools.cache(cgroups.groups_of)


def assemble_rootfs(
    instance: Instance,
    prepared: Prepared,
    layers: Sequence[Layer],
    kept_root: Path | None,
    cgroup: str,
    layout: cgroups.Layout,
) -> list[Mount]:
    """Mount everything and return the mounts of the launch plan. Call it in a private mount namespace.

    Args:
        layers: the image's, topmost first.
        kept_root: their overlay with a kept writable layer, if the instance has one.
    """
    stage, first_id = prepared.files / "mounts", instance.identity.uid_map[0].outside
    stage.mkdir()
    enter_stage(stage, instance)
    if kept_root is None:
        top, *below = layers
        mount_overlay(top.image, first_id, top.attributes, _mount_changes(instance, stage), below)
        hide_files(instance, below)
    else:
        os.mkdir(ROOT)
        mounts.bind(kept_root, ROOT, recursive=False)
    shm: Mount = ("tmpfs", None, SHM, 0o1777, SHM_BYTES)
    with closing_fd(os.open(ROOT, os.O_PATH)) as fd, contextlib.ExitStack() as opened:
        root = _Root(fd, first_id, instance.volumes)
        root.make_system_directories()
        if instance.container.networks:
            root.add_docker_files()
        in_image = {}
        # Volumes are seeded before any mount hides a part of the image.
        for volume in sorted(instance.volumes, key=_has_subpath):
            root.seed(volume, instance)
            if isinstance(volume.volume, ImagePath):
                source = open_inside(fd, volume.volume.path, os.O_PATH)
                in_image[volume.mount_point] = opened.enter_context(closing_fd(source))
            elif isinstance(volume.volume, RootDir):
                in_image[volume.mount_point] = opened.enter_context(root.mount_point(volume.mount_point))
        for path in prepared.covered:
            with root.mount_point(path, is_file=True) as target:
                for checker in checker_paths(path):
                    with root.mount_point(checker, is_file=True) as alias:
                        mounts.bind_descriptors(target, alias, read_only=True)
                _mount_runtime_file(instance, prepared.files / posixpath.basename(path), stage, target)
        for number, volume in enumerate(instance.volumes):
            mount = volume_mount(volume, number, prepared)
            if volume.mount_point in in_image:
                source = in_image[volume.mount_point]
                with root.mount_point(volume.mount_point, is_file=not os.path.isdir(source)) as target:
                    mounts.bind_descriptors(source, target, read_only=isinstance(volume.volume, ImagePath))
            elif volume.mount_point == SHM:
                shm = mount
            else:
                root.mount_volume(volume, mount, instance)
        if instance.container.workdir != "/" and not reserved_mount_point(instance.container.workdir):
            os.close(root.open_directory(instance.container.workdir))
    if kept_root is not None:
        record_first_files(kept_root.parent)
    _set_root_flags(instance)
    if instance.container.networks:
        prepared = replace(prepared, devices=_mount_own_devices(stage, prepared.devices, first_id))
        shm = _mount_own_shm(stage, shm, first_id)
    return [
        ("writable", (str(stage), ROOT), "/", 0, 0),
        *device_mounts(prepared),
        shm,
        ("read-only", _cgroup_view(stage, cgroup, layout), CGROUP_VIEW, 0, 0),
    ]


def enter_stage(stage: Path, instance: Instance) -> None:
    """Cover a directory with the tmpfs in which a root is assembled, and make it this thread's working directory."""
    size = instance.writable_root_size
    mounts.mount("rootfs", stage, "tmpfs", MOUNT_FLAGS, f"mode=0700,size={size},nr_inodes={size // BYTES_PER_INODE}")
    os.chdir(stage)
    # The umask changes for this thread only.
    os.umask(0o022)


def hide_files(instance: Instance, below: Sequence[Layer]) -> None:
    """Delete manor's own files from a new overlay, and put back what they cover in the lower layers."""
    hidden = instance.container.hidden_files
    with closing_fd(os.open(ROOT, os.O_PATH)) as root:
        for path in (*hidden, *(LISTINGS if below else ())):
            with contextlib.suppress(OSError), open_parent_inside(root, path) as (parent, name):
                os.unlink(name, dir_fd=parent)
        if covered := [path for path in hidden if any(os.path.lexists(f"{layer.image}{path}") for layer in below)]:
            _copy_from_layers(covered, below, root, instance.identity.uid_map[0].outside)


def _copy_from_layers(paths: Sequence[str], layers: Sequence[Layer], root: int, first_id: int) -> None:
    """Copy files into a root, as an overlay of these layers shows them. A higher one may have deleted any of them."""
    top, *below = layers
    os.mkdir("below")
    with contextlib.chdir("below"):
        mount_overlay(top.image, first_id, top.attributes, below=below)
        with closing_fd(os.open(ROOT, os.O_PATH)) as lower_root:
            for path in paths:
                with (
                    contextlib.suppress(FileNotFoundError, NotADirectoryError),
                    open_parent_inside(lower_root, path) as (lower_parent, name),
                    open_parent_inside(root, path) as (parent, _),
                ):
                    source, copy = (f"/proc/self/fd/{directory}/{name}" for directory in (lower_parent, parent))
                    owner = os.lstat(source)
                    if stat.S_ISREG(owner.st_mode) or stat.S_ISLNK(owner.st_mode):
                        shutil.copy2(source, copy, follow_symlinks=False)
                        os.lchown(copy, owner.st_uid, owner.st_gid)


def log_layer_in_memory(instance: Instance, error: OSError) -> None:
    log.warning("The writable layer of %s is in memory, because a loop device failed: %s", instance.name, error)


def _set_root_flags(instance: Instance) -> None:
    """Remount the root with the instance's flags.

    Only the root can lose `nosuid`. The kernel ignores its set-id bits for processes of other mount namespaces.
    """
    flags = mounts.MS_NODEV if instance.set_id else MOUNT_FLAGS
    if not instance.container.writable_root:
        flags |= mounts.MS_RDONLY
    if flags != MOUNT_FLAGS:
        mounts.mount("none", ROOT, "none", mounts.MS_REMOUNT | mounts.MS_BIND | flags)


def _mount_own_devices(stage: Path, shared: Path, first_id: int) -> Path:
    """Return a /dev to which the container's root can add files, as a syslog daemon does under Docker.

    The directory is sticky and belongs to the host's root, like all that it starts with, so none of that can change.
    """
    devices = stage / "dev"
    devices.mkdir()
    mounts.mount("dev", devices, "tmpfs", mounts.MS_NOSUID, f"mode=1775,gid={first_id},size=1m,nr_inodes=256")
    fill_devices(devices)
    (devices / "mqueue").mkdir()
    # mount_devices() in init.c takes the group of the terminals from this directory.
    os.chown(devices / "pts", 0, first_id + TTY_GROUP)
    init = posixpath.basename(INIT_INSIDE)
    with closing_fd(os.open(devices / init, os.O_CREAT, 0o755)) as target:
        bind_source((str(shared), init), target, read_only=True)
    return devices


def _mount_own_shm(stage: Path, shm: Mount, first_id: int) -> Mount:
    """Give a tmpfs to the container's root, whose entrypoint may change its owner or mode."""
    kind, _, place, mode, size = shm
    if kind != "tmpfs":
        return shm
    (stage / "shm").mkdir()
    mounts.mount("shm", stage / "shm", "tmpfs", MOUNT_FLAGS, f"size={size},mode={mode:o},uid={first_id},gid={first_id}")
    return ("writable", (str(stage), "shm"), place, 0, 0)


def _mount_runtime_file(instance: Instance, file: Path, stage: Path, target: int) -> None:
    """Mount a runtime file, such as hosts. As in Docker, a container in `networks` may change its own copy."""
    if not (instance.container.networks and instance.container.writable_root and instance.limits.network == "routed"):
        bind_source((str(file.parent), file.name), target, read_only=True)
        return
    content, copy, first_id = file.read_bytes(), stage / file.name, instance.identity.uid_map[0].outside
    copy.write_bytes(content)
    copy.chmod(file.stat().st_mode)
    os.chown(copy, first_id, first_id)
    if file.name == "hosts" and volume_above(instance.volumes, HOSTS, or_at=True) is None:
        file.with_name(COPIED).write_bytes(content)
    bind_source((str(stage), copy.name), target, read_only=False)


def _mount_changes(instance: Instance, stage: Path) -> str:
    """Return the subdirectory of `stage` for the writable layer: a disk if one is wanted and possible."""
    config, limits = instance.container, instance.limits
    if not config.writable_root_on_disk or limits.volumes_dir is None:
        return ""
    os.mkdir("disk")
    try:
        mount_temporary_layer(stage / "disk", Path(limits.volumes_dir), instance.disk_layer_size)
    except OSError as error:
        log_layer_in_memory(instance, error)
        return ""
    return "disk"


class _Root:
    """The mounted overlay. What it lacks is created as the container's root; the host's has no id in a volume."""

    def __init__(self, fd: int, first_id: int, volumes: tuple[PlannedVolume, ...]) -> None:
        self._fd = fd
        self._volumes = volumes
        self._first_id = first_id
        self._path = os.readlink(f"/proc/self/fd/{fd}")

    def _as_container_root(self) -> contextlib.AbstractContextManager[None]:
        return opening_files_as(FileIdentity(self._first_id, self._first_id, ()), keep_capabilities=True)

    def make_system_directories(self) -> None:
        """Make /dev, /proc and /sys real directories: bubblewrap would resolve a symlink on the host."""
        for name in (place.lstrip("/") for place in RESERVED_PLACES):
            with contextlib.suppress(FileNotFoundError):
                if stat.S_ISDIR(os.lstat(name, dir_fd=self._fd).st_mode):
                    continue
                os.unlink(name, dir_fd=self._fd)
            os.mkdir(name, dir_fd=self._fd)

    def add_docker_files(self) -> None:
        """Add /etc/mtab and /.dockerenv, as Docker does. By the second, programs tell that they are in a container."""
        with contextlib.suppress(OSError):
            os.mknod(".dockerenv", stat.S_IFREG | 0o755, dir_fd=self._fd)
            os.chown(".dockerenv", self._first_id, self._first_id, dir_fd=self._fd)
        with contextlib.suppress(OSError), open_parent_inside(self._fd, "/etc/mtab") as (parent, name):
            os.symlink("/proc/mounts", name, dir_fd=parent)
            os.chown(name, self._first_id, self._first_id, dir_fd=parent, follow_symlinks=False)

    def open_directory(self, path: str) -> int:
        try:
            return open_inside(self._fd, path, os.O_PATH | os.O_DIRECTORY)
        except FileNotFoundError:
            with self._as_container_root():
                return make_directories_inside(self._fd, path)

    def _open_file(self, path: str) -> int:
        with contextlib.suppress(FileNotFoundError):
            # The symlink is not followed, because a mount can cover the link itself.
            return open_inside(self._fd, path, os.O_PATH | os.O_NOFOLLOW)
        with closing_fd(self.open_directory(posixpath.dirname(path))) as parent:
            name, flags = posixpath.basename(path), os.O_CREAT | os.O_EXCL
            # The mount will hide the file's owner, so the slower way below is needed only inside a volume.
            with contextlib.suppress(OSError):
                return os.open(name, flags, 0o644, dir_fd=parent)
            with self._as_container_root():
                return os.open(name, flags, 0o644, dir_fd=parent)

    def _add_to_read_only_volume(self, path: str) -> None:
        above = volume_above(self._volumes, path)
        if above is None or above.host is None or not isinstance(above.volume, DataVolume):
            return
        if above.volume.read_only and not above.volume.ship:
            inner = posixpath.join(above.volume.subpath or "", posixpath.relpath(path, above.mount_point))
            with locked_directory(seeding_directory(above.host)):
                add_mount_point(Path(above.host.path), inner)

    @contextlib.contextmanager
    def mount_point(self, path: str, *, is_file: bool = False) -> Iterator[int]:
        try:
            if not is_file:
                self._add_to_read_only_volume(path)
            fd = self._open_file(path) if is_file else self.open_directory(path)
        except OSError as error:
            problem = f"cannot create the mount point `{path}`: {error.strerror}"
            if error.errno == errno.EROFS and (above := volume_above(self._volumes, path)):
                problem += f"; create it in what is mounted at `{above.mount_point}`, or make that mount writable"
            raise StartRefused(problem) from error
        with closing_fd(fd):
            resolved = os.readlink(f"/proc/self/fd/{fd}").removeprefix(self._path)
            if not resolved or reserved_mount_point(resolved):
                raise StartRefused(f"mount point `{path}` is a symlink to `{resolved or '/'}`; mount at another place")
            yield fd

    def seed(self, planned: PlannedVolume, instance: Instance) -> None:
        if not isinstance(planned.volume, DataVolume) or planned.host is None:
            return
        with contextlib.ExitStack() as opened:
            seed = None
            if planned.volume.seed and not (planned.volume.subpath or planned.volume.ship):
                with contextlib.suppress(FileNotFoundError):
                    seed = opened.enter_context(closing_fd(open_inside(self._fd, planned.mount_point, os.O_DIRECTORY)))
            prepare_volume(instance, planned, seed, self._first_id)

    def mount_volume(self, planned: PlannedVolume, mount: Mount, instance: Instance) -> None:
        kind, source, place, mode, size = mount
        is_file = isinstance(source, tuple) and os.path.isfile(os.path.join(*filter(None, source)))
        with self.mount_point(place, is_file=is_file) as target:
            if not isinstance(source, tuple):
                user, group = _tmpfs_owner(planned, instance)
                options = f"size={size},mode={mode:o},uid={self._first_id + user},gid={self._first_id + group}"
                mounts.mount("tmpfs", f"/proc/self/fd/{target}", "tmpfs", MOUNT_FLAGS, options)
                return
            id_map = None if planned.host is None else user_namespace(self._first_id)
            try:
                bind_source(source, target, read_only=kind == "read-only", id_map=id_map)
            except IdMappingUnsupported:
                if not isinstance(planned.volume, Readonly):
                    raise
                # Without an id mapping, the container can still read the world-readable files.
                bind_source(source, target, read_only=True)
        if isinstance(planned.volume, SecretFile) and planned.volume.mode & 0o111:
            self._allow_execution(place)

    def _allow_execution(self, file: str) -> None:
        """Drop the `noexec` that a mounted file has from the node's /run. An outer container may forbid that."""
        flags = mounts.MS_REMOUNT | mounts.MS_BIND | mounts.MS_RDONLY | MOUNT_FLAGS
        with self.mount_point(file, is_file=True) as mounted, contextlib.suppress(PermissionError):
            mounts.mount("none", f"/proc/self/fd/{mounted}", "none", flags)


def _has_subpath(planned: PlannedVolume) -> bool:
    """Return whether only a part of the volume is mounted.

    Such a mount creates its directory, after which the volume would not be seeded.
    """
    return isinstance(planned.volume, DataVolume) and bool(planned.volume.subpath)


def _tmpfs_owner(planned: PlannedVolume, instance: Instance) -> tuple[int, int]:
    volume, process = planned.volume, instance.identity
    if not isinstance(volume, Tmpfs):
        return 0, 0
    return process.uid if volume.user is None else volume.user, process.gid if volume.group is None else volume.group


def _cgroup_view(stage: Path, cgroup: str, layout: cgroups.Layout) -> Source:
    """Return a directory that shows the container its own cgroup as the root of each hierarchy."""
    if layout.kind is cgroups.Kind.V2:
        return f"{layout.unified}{cgroup}", ""
    os.mkdir("cgroup")
    for hierarchy in layout.mounted:
        if hierarchy.is_v2 or VISIBLE_V1_CONTROLLERS.isdisjoint(hierarchy.controllers):
            continue
        name = ",".join(hierarchy.controllers)
        # In other hierarchies, such as cpuset, the container stays in the master's cgroup.
        has_own = any(one in CONTROLLERS for one in hierarchy.controllers)
        os.mkdir(f"cgroup/{name}")
        # The path is missing if the machine is itself a container that sees only a subtree.
        with contextlib.suppress(FileNotFoundError):
            mounts.bind(f"{hierarchy.path}{cgroup if has_own else _master_cgroups()[name]}", f"cgroup/{name}")
        for controller in set(hierarchy.controllers) - {name}:
            os.symlink(name, f"cgroup/{controller}")
    return str(stage), "cgroup"
