"""Check an instance against this machine: kernel, image, volumes, mount points and executable.

lithos_check runs these checks, and so does every start. They give early, clear errors; the launcher resolves each path
again safely.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.host.container.launch import open_source
from manor.host.kernel.process import kernel_version
from manor.host.kernel.rooted_paths import open_inside, stat_inside
from manor.host.lithos_files.container import (
    DataVolume,
    ImagePath,
    Persistent,
    Readonly,
    Statedir,
    Tmpfs,
    reserved_mount_point,
)
from manor.host.lithos_files.field_types import normal
from manor.image_delivery.layers import locate, missing_layers, read_layer_file
from manor.lithos.validation.results import ConfigIssue, HostPath, Instance, PlannedVolume, container, sandbox
from manor.lithos.validation.volumes import volume_above
from manor.model.delivery_errors import ImageMalformed

NEEDED_DIRECTORIES: Final = ("/dev", "/proc", "/sys")
_TOP_DIRECTORIES: Final = frozenset((*NEEDED_DIRECTORIES, "/etc"))
OWN_IDS_KERNEL: Final = (5, 19)  # the first with overlays on id-mapped layers

# `e_machine` of elf(5), and the machines that run it.
_ELF_MACHINES: Final = {
    3: ("386", "x86_64"), 62: ("amd64", "x86_64"), 40: ("arm", "aarch64"), 183: ("arm64", "aarch64"),
    21: ("ppc64le", "ppc64le"), 22: ("s390x", "s390x"), 243: ("riscv64", "riscv64"),
}  # fmt: skip


def image_findings(instance: Instance, *, starting: bool) -> Iterator[ConfigIssue]:
    """Yield the errors and warnings of one instance.

    Missing host directories are errors only if it is to start now: they may come with the first start of a database.
    """
    if problem := _layers_problem(instance):
        yield container((), problem)
        return
    if instance.limits.own_ids:  # missing directories are created in the overlay
        yield from _own_ids_findings(instance)
    for needed in () if instance.limits.own_ids else NEEDED_DIRECTORIES:
        if not _is_directory(instance.image, needed):  # bubblewrap would follow a link, and sees the host
            yield container((), f"the image has no directory `{needed}`, or a link; create it when building the image")
    for volume in instance.volumes:
        yield from _volume_findings(instance, volume, starting=starting)
    for option, path in (
        ("extra_hosts", "/etc/hosts"),
        ("dns", "/etc/resolv.conf"),
        ("dns_search", "/etc/resolv.conf"),
    ):
        if (
            getattr(instance.container, option)
            and not instance.limits.own_ids
            and not is_regular_in_image(instance.image, path)
        ):
            yield container(option, f"the image has no regular file `{path}` to replace; create it in the image")
    yield from _workdir_findings(instance)
    yield from _executable_findings(instance)


def _layers_problem(instance: Instance) -> str | None:
    try:
        if not read_layer_file(instance.image).below:
            return None
    except ImageMalformed as error:
        return str(error)
    if not instance.limits.own_ids:
        return "the image is layered; set `own-ids: true` in the sandbox"
    missing = missing_layers(instance.image)
    return f"the image's layer {missing[0]} does not exist; deliver it, or deploy again" if missing else None


def _own_ids_findings(instance: Instance) -> Iterator[ConfigIssue]:
    if (running := kernel_version()) < OWN_IDS_KERNEL:
        needed, found = ("{}.{}".format(*version) for version in (OWN_IDS_KERNEL, running))
        yield sandbox(("own_ids",), f"`own-ids` needs Linux {needed} or later and this is {found}; upgrade the kernel")
    machine = os.uname().machine
    name, runs_on = _ELF_MACHINES.get(_elf_machine(instance.image, instance.container.executable), ("", machine))
    if runs_on != machine:
        yield container(
            "executable", f"the image is for {name} and this machine is {machine}; use an image built for it"
        )
    for volume in instance.volumes:
        if isinstance(volume.volume, Persistent) and volume.host is not None and not _is_private(volume.host.base):
            text = (
                f"volume `{volume.mount_point}`: with `own-ids`, root inside creates root's files in {volume.host.base}"
            )
            yield container(("volumes", volume.mount_point), f"{text}; put it below a directory with mode 0700")


def _is_private(path: str) -> bool:
    """Return whether a parent keeps the host's users away from setuid programs that a container could leave here."""
    parents = (parent.stat() for parent in Path(path).resolve().parents[::-1] if parent.exists())
    return any(status.st_uid == 0 and not status.st_mode & 0o011 for status in parents)


def _elf_machine(image: Path, path: str) -> int:
    """Return `e_machine` of an executable, or of its interpreter if it is a script; 0 if unknown."""
    for _ in range(2):
        try:
            if not stat.S_ISREG(stat_inside(*(place := locate(image, path))).st_mode):
                break
            with open(open_inside(*place, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as file:
                head = file.read(256) or b""
        except OSError:  # `_executable_findings` reports it
            break
        if head.startswith(b"\x7fELF"):
            return int.from_bytes(head[18:20], "big" if head[5:6] == b"\2" else "little")
        if not head.startswith(b"#!") or not (words := head[2:].split()):
            break
        path = os.fsdecode(words[0])
    return 0


def _volume_findings(instance: Instance, volume: PlannedVolume, *, starting: bool) -> Iterator[ConfigIssue]:
    path = ("volumes", volume.mount_point)
    if isinstance(volume.volume, ImagePath):
        try:
            stat_inside(*locate(instance.image, volume.volume.path))
        except OSError as error:
            yield container(path, f"`{volume.volume.path}`: {error.strerror} in the image; add it when building")
    if volume.host is not None and not isinstance(volume.volume, DataVolume):
        makes = isinstance(volume.volume, Persistent) and volume.volume.mkdir
        try:
            os.close(open_source((volume.host.base, volume.host.beneath)))
        except FileNotFoundError:
            if not makes:
                advice = "make it" if isinstance(volume.volume, Readonly) else "make it, or say `mkdir: true`"
                text = f"volume `{volume.mount_point}`: `{volume.host.path}` does not exist on the host; {advice}"
                yield container(path, text, warning=not starting)
        except OSError as error:
            text = f"volume `{volume.mount_point}`: `{volume.host.path}`: {error.strerror}; no link may be in it"
            yield container(path, text)
    if volume.mount_point == "/dev/shm" or instance.limits.own_ids:
        return  # the directory is ours
    above = volume_above(instance.volumes, volume.mount_point)
    if above is not None and isinstance(above.volume, Tmpfs | Statedir):
        return  # made with the volume, which is new
    if above is None:
        exists = _is_own_directory(instance.image, volume.mount_point)
    else:
        exists = above.host is not None and _is_in(above.host, volume.mount_point.removeprefix(above.mount_point))
    if not exists:
        text = f"mount point `{volume.mount_point}` does not exist in the image; create it when building the image"
        yield container(path, text)


def _workdir_findings(instance: Instance) -> Iterator[ConfigIssue]:
    path = normal(instance.container.workdir)
    above = volume_above(instance.volumes, path, or_at=True)
    if (place := reserved_mount_point(path)) and above is None:
        yield container("workdir", f"working directory `{path}` is in `{place}`; name one of image or volumes")
        return
    if instance.limits.own_ids or path == "/":  # it is created in the overlay, or is the image itself
        return
    if above is None:
        exists = _is_own_directory(instance.image, path)
    else:
        beneath = path.removeprefix(above.mount_point)
        exists = not beneath or (above.host is not None and _is_in(above.host, beneath))
    if not exists:
        yield container("workdir", f"working directory `{path}` does not exist in image or volumes; make it")


def _executable_findings(instance: Instance) -> Iterator[ConfigIssue]:
    path = normal(instance.container.executable)
    if volume_above(instance.volumes, path, or_at=True) is not None:
        return
    try:
        found = stat_inside(*locate(instance.image, path))
    except OSError as error:
        yield container("executable", f"`{path}`: {error.strerror} in the image; name a program that is there")
        return
    if not stat.S_ISREG(found.st_mode) or not found.st_mode & 0o111:
        yield container("executable", f"`{path}` is not an executable file; name one, or set its mode in the image")


def is_regular_in_image(image: Path, path: str) -> bool:
    """Return whether the path is a regular file in the image, and neither it nor its parent is a symlink."""
    try:
        return _is_directory(image, os.path.dirname(path)) and stat.S_ISREG(
            stat_inside(image, path, follow=False).st_mode
        )
    except OSError:
        return False


def _is_directory(root: Path, path: str) -> bool:
    """Return whether the path is a directory and not a symlink."""
    try:
        if path in _TOP_DIRECTORIES:  # every start checks them, and they have no parent to resolve
            return stat.S_ISDIR(os.lstat(f"{root}{path}").st_mode)
        return stat.S_ISDIR(stat_inside(root, path, follow=False).st_mode)
    except OSError:
        return False


def _is_own_directory(image: Path, path: str) -> bool:
    """Return whether the path resolves to a directory of the image outside /dev, /proc and /sys."""
    try:
        fd = open_inside(image, path, os.O_PATH | os.O_DIRECTORY)
    except OSError:
        return False
    try:
        return not reserved_mount_point(os.readlink(f"/proc/self/fd/{fd}").removeprefix(os.path.realpath(image)))
    finally:
        os.close(fd)


def _is_in(host: HostPath, beneath: str) -> bool:
    """Return whether a directory exists inside a volume, with no symlink in its path."""
    try:
        fd = open_source((host.base, f"{host.beneath}/{beneath}"))
    except OSError:
        return False
    try:
        return stat.S_ISDIR(os.fstat(fd).st_mode)
    finally:
        os.close(fd)
