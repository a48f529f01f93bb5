"""What a node needs from its kernel, filesystems and apt, checked before `manor setup` changes it.

Features are tried, in namespaces that vanish afterwards. The kind of machine only chooses the remedy, because a
privileged LXC container or a recent ZFS works.
"""

from __future__ import annotations

import enum
import math
import re
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from manor.config.findings import warn
from manor.config.ports import CANTAL_PORT, VERWALTER_PORT
from manor.deploy.client.wait import Done, Outcome, Waiting, poll
from manor.deploy.provision.errors import refuse_if
from manor.deploy.provision.remote import Remote
from manor.host.container.requirements import KERNEL_LEAST
from manor.host.shell import shell_script
from manor.image_delivery.progress import Display

_BUSY_WITHIN_S: Final = 600.0
_POLL_S: Final = 3.0
_KERNEL_FOR_COMPOSE: Final = (5, 19)  # overlayfs on id-mapped layers
_DATA_DIRECTORIES: Final = ("/var/lib/lithos/containers", "/var/lib/manor/volumes")
_DATA_MIB_LOW: Final = 2048
_MEMORY_MIB_LOW: Final = 400  # a server with 512 MB reports about 450

# Exits with 3 if the kernel refuses an id-mapped mount of a directory. The mount is never attached.
_TRY_ID_MAPPING: Final = """
import ctypes, os, struct, subprocess, sys
OPEN_TREE, MOUNT_SETATTR, CLONE, EMPTY_PATH, IDMAP = 428, 442, 1, 0x1000, 0x100000
syscall = ctypes.CDLL(None).syscall
holder = subprocess.Popen(["unshare", "-r", "sh", "-c", "echo; cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
if holder.stdout.readline() and (tree := syscall(OPEN_TREE, -1, os.fsencode(sys.argv[1]), CLONE)) >= 0:
    wanted = struct.pack("4Q", IDMAP, 0, 0, os.open(f"/proc/{holder.pid}/ns/user", os.O_RDONLY))
    sys.exit(3 if syscall(MOUNT_SETATTR, tree, b"", EMPTY_PATH, wanted, ctypes.c_size_t(len(wanted))) else 0)
"""


class Need(enum.Enum):
    """Which nodes need something."""

    ALWAYS = enum.auto()
    COMPOSE = enum.auto()  # those with the default sandbox
    OPTIONAL = enum.auto()


class Unmet(msgspec.Struct, frozen=True):
    """A requirement that a machine does not meet."""

    need: Need
    text: str  # the cause and the remedy


class _Machine(msgspec.Struct, frozen=True, kw_only=True):
    """What the probe observed. The defaults are those of a suitable machine."""

    is_node: bool = False
    awaits_cloud_init: bool = False
    apt_user: str = ""
    apt_error: str = ""
    unconfigured: tuple[str, ...] = ()
    kernel: str = ""
    container: str = ""
    has_modules: bool = True
    loads_modules: bool = True
    nests_namespaces: bool = True
    has_old_cpu: bool = False
    memory_mib: int = _MEMORY_MIB_LOW
    is_ipv6_only: bool = False
    forwards_ports: bool = True
    reads_sudoers_d: bool = True
    read_only: tuple[str, ...] = ()
    disabled_namespaces: tuple[str, ...] = ()
    denied_namespaces: tuple[str, ...] = ()
    makes_devices: bool = True
    missing_modules: tuple[str, ...] = ()
    free_mib: tuple[int, ...] = ()
    without_id_mapping: tuple[str, ...] = ()


_MODULES: Final = {
    "overlay": (Need.COMPOSE, "images need"),
    "veth": (Need.COMPOSE, "containers' networks need"),
    "nf_tables": (Need.COMPOSE, "containers' networks need"),
    "vxlan": (Need.OPTIONAL, "undeclared ports between nodes need"),
    "loop": (Need.OPTIONAL, "builds on this node and writable layers on disk need"),
    "tun": (Need.OPTIONAL, "builds on this node need"),
}


def find_unmet(remote: Remote, display: Display) -> tuple[Unmet, ...]:
    """Wait for cloud-init and apt, then return what the machine lacks. Nothing keeps a node from being upgraded."""

    def is_idle(waited_s: float) -> Outcome[_Machine]:
        machine = _probe(remote)
        busy = "cloud-init" if machine.awaits_cloud_init else machine.apt_user
        if not busy or waited_s >= _BUSY_WITHIN_S:
            return Done(machine)
        display.node(remote.login, f"waiting for {busy}")
        return Waiting(busy, [remote.login], is_shown=True)

    machine = poll(is_idle, within_s=math.inf, every_s=_POLL_S)
    checks = (_check_packages, _check_kernel, _check_namespaces, _check_storage, _check_server)
    return tuple(
        Unmet(Need.OPTIONAL if machine.is_node else unmet.need, f"{remote.login}: {unmet.text}")
        for check in checks
        for unmet in check(machine)
    )


def refuse_unmet(found: Iterable[Unmet], display: Display, *, runs_compose: bool) -> None:
    """Raise SetupFailed for what this cluster needs, and warn about the rest."""
    problems = []
    for unmet in found:
        if unmet.need is Need.ALWAYS or (unmet.need is Need.COMPOSE and runs_compose):
            problems.append(unmet.text)
        else:
            warn(unmet.text, say=display.say)
    refuse_if(problems)


def without_id_mapping(remote: Remote, paths: Iterable[str]) -> list[str]:
    """Return those of a node's paths that a sandbox with `own-ids` cannot write to, each with its filesystem's type."""
    output = remote.run(shell_script("id_mapping_of_paths"), _TRY_ID_MAPPING, *paths)
    return re.findall("(?m)^without_id_mapping=(.+)", output)


def _probe(remote: Remote) -> _Machine:
    output = remote.run(shell_script("requirements"), _TRY_ID_MAPPING, *_DATA_DIRECTORIES)
    fields = {}
    for field in msgspec.structs.fields(_Machine):
        if values := re.findall(rf"(?m)^{field.name}=(.+)", output):
            fields[field.name] = values if field.default == () else values[0]
    return msgspec.convert(fields, _Machine, strict=False)


def _check_packages(machine: _Machine) -> Iterator[Unmet]:
    waited = f"after {_BUSY_WITHIN_S / 60:.0f} minutes"
    if machine.awaits_cloud_init:  # a user's script may never end
        yield Unmet(Need.OPTIONAL, f"cloud-init still runs {waited}; see `cloud-init status --long`")
    if machine.apt_user:
        yield Unmet(Need.ALWAYS, f"{machine.apt_user} still locks apt {waited}; try again when it has finished")
    elif machine.apt_error:
        yield Unmet(Need.ALWAYS, f"apt cannot install anything until `apt-get check` passes: {machine.apt_error}")
    elif machine.unconfigured:
        cause = f"dpkg has not finished installing {', '.join(machine.unconfigured[:5])}"
        yield Unmet(Need.OPTIONAL, f"{cause}; if setup cannot finish that, run `dpkg --configure -a`")


def _check_kernel(machine: _Machine) -> Iterator[Unmet]:
    version = tuple(map(int, re.findall(r"\d+", machine.kernel)[:2]))
    if version and version < _KERNEL_FOR_COMPOSE:
        remedy = _remedy(machine, "boot the distribution's own kernel")
        need = Need.ALWAYS if version < KERNEL_LEAST else Need.COMPOSE
        yield Unmet(need, f"runs Linux {machine.kernel}, and Compose projects need 5.19 or later; {remedy}")
    for module in machine.missing_modules:
        if not machine.loads_modules:
            remedy = f"kernel.modules_disabled is set, so add {module} to /etc/modules and reboot"
        elif not machine.has_modules:
            remedy = f"/lib/modules/{machine.kernel} is missing, so reboot into an installed kernel"
        else:
            remedy = f"run `modprobe {module}`, and remove any rule against it from /etc/modprobe.d"
        need, users = _MODULES[module]
        yield Unmet(need, f"cannot use the kernel's {module} module, which {users}; {_remedy(machine, remedy)}")


def _check_namespaces(machine: _Machine) -> Iterator[Unmet]:
    def need(kinds: Iterable[str]) -> Need:
        return Need.COMPOSE if set(kinds) <= {"net", "user"} else Need.ALWAYS

    persist = "in /etc/sysctl.conf or /etc/sysctl.d, and run `sysctl --system`"
    policy = _remedy(machine, "boot the distribution's own kernel, and check what confines sshd")
    if kinds := machine.disabled_namespaces:
        settings = " and ".join(f"user.max_{kind}_namespaces=15000" for kind in kinds)
        yield Unmet(need(kinds), f"{', '.join(kinds)} namespaces are turned off; set {settings} {persist}")
    if kinds := machine.denied_namespaces:
        yield Unmet(need(kinds), f"root cannot create {', '.join(kinds)} namespaces; {policy}")
    if not machine.makes_devices:
        yield Unmet(Need.ALWAYS, f"root cannot create the devices of containers; {policy}")
    if not machine.nests_namespaces:
        remedy = f"set kernel.unprivileged_userns_clone=1 {persist}"
        yield Unmet(Need.OPTIONAL, f"builds on this node need unprivileged user namespaces; {remedy}")


def _check_storage(machine: _Machine) -> Iterator[Unmet]:
    if machine.read_only:
        remedy = "look for disk errors in `dmesg`, and mount it read-write"
        yield Unmet(Need.ALWAYS, f"the filesystem of {', '.join(machine.read_only)} is read-only; {remedy}")
    if machine.without_id_mapping and machine.makes_devices:  # otherwise root lacks the privilege, on any filesystem
        cause = f"{' and '.join(machine.without_id_mapping)} cannot be id-mapped, which Compose projects need"
        yield Unmet(Need.COMPOSE, f"{cause}; mount ext4, XFS or Btrfs at /var/lib/lithos and /var/lib/manor")
    if (free_mib := min(machine.free_mib, default=_DATA_MIB_LOW)) < _DATA_MIB_LOW:
        yield Unmet(Need.OPTIONAL, f"only {free_mib} MiB are free for images and volumes in /var/lib; free some space")


def _check_server(machine: _Machine) -> Iterator[Unmet]:
    if machine.has_old_cpu:
        yield Unmet(Need.ALWAYS, "its CPU lacks SSE4.2, which NumPy needs; give the VM the CPU type host or x86-64-v2")
    if machine.memory_mib < _MEMORY_MIB_LOW:
        yield Unmet(Need.OPTIONAL, f"has {machine.memory_mib} MiB of memory; use a server with 512 MB or more")
    if not machine.reads_sudoers_d:
        yield Unmet(Need.ALWAYS, "sudo would not read manor's rule; add `@includedir /etc/sudoers.d` with `visudo`")
    if not machine.forwards_ports:
        permitted = f"`PermitOpen 127.0.0.1:{VERWALTER_PORT} 127.0.0.1:{CANTAL_PORT}`"
        remedy = f"set `AllowTcpForwarding local`, `DisableForwarding no` and {permitted} for this account"
        yield Unmet(Need.ALWAYS, f"sshd forwards no port, which manor's commands need; {remedy}, and reload sshd")
    if machine.is_ipv6_only:
        cause = "has a default route only for IPv6, so its containers and builds cannot reach the internet"
        yield Unmet(Need.OPTIONAL, f"{cause}; add an IPv4 address or a NAT gateway if they must")


def _remedy(machine: _Machine, on_own_kernel: str) -> str:
    if machine.container:
        return f"it is a container ({machine.container}) whose host decides that, so use a virtual machine"
    return on_own_kernel
