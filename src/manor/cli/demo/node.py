"""A demo node: a Debian system in its own namespaces, with a directory as its persistent disk.

systemd is PID 1 and starts sshd, through which the node is managed like any machine. Killing PID 1 simulates a power
failure.

The kernel is shared with the host. So the node has a private `/dev`, `/sys` and most of `/proc/sys` are read-only, and
PID 1 lacks the capabilities to set clocks, load modules or access hardware. This prevents accidents; it is not a
security boundary.

Units that would change the host are masked. A second, uncovered `proc` is mounted where only root can see it; without
one, the kernel refuses to mount `proc` in a user namespace. cgroups are remounted in the node's cgroup namespace, so
that containers of the same name on two nodes do not share a cgroup.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import msgspec

from manor.config.errors import ManorError
from manor.host.kernel import netlink, pidfds, process

INNER_LINK = "eth0"
BOOT_TIMEOUT_S = 120.0
DEATH_TIMEOUT_S = 120.0


class NodeFailed(ManorError):
    """A node could not be started or killed."""


class NodeSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The static configuration of a node."""

    name: str
    address: str  # IPv4 with its prefix length
    mac: str  # fixed, because ARP cache entries outlive a reboot
    directory: str  # absolute; `disk` in it is the node's root
    cgroup: str  # absolute, below the root of every hierarchy
    host_link: str  # the host's end of the veth pair
    kept: dict[str, str] = {}  # directory in the node -> directory of the host, which outlives the cluster

    @property
    def disk(self) -> Path:
        return Path(self.directory) / "disk"


class Running(msgspec.Struct, frozen=True):
    """A node's init process. The start time guards against PID reuse."""

    pid: int  # on the host
    start_time: int  # clock ticks since boot, field 22 of /proc/PID/stat


def make_disk(spec: NodeSpec, base: Path, *, hosts: str, authorized_key: str) -> None:
    """Copy the base image and add the node's host name, machine id, host key and root's authorized key."""
    disk = spec.disk
    disk.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cp", "-a", "--reflink=auto", str(base), str(disk)], check=True)
    (disk / "etc/machine-id").write_text(os.urandom(16).hex() + "\n")
    (disk / "etc/hostname").write_text(spec.name + "\n")
    (disk / "etc/hosts").write_text(hosts)
    (disk / "etc/dpkg/dpkg.cfg.d/demo").write_text("force-unsafe-io\n")  # it need not survive a crash of the host
    (disk / "etc/resolv.conf").write_text("")  # a node has no route to this machine's name servers
    keys = disk / "root/.ssh"
    keys.mkdir(mode=0o700, exist_ok=True)
    (keys / "authorized_keys").write_text(authorized_key)
    host_key = disk / "etc/ssh/ssh_host_ed25519_key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", spec.name, "-f", str(host_key)], check=True)


def boot(spec: NodeSpec, bridge: str) -> Running:
    """Start a node from its disk, its network plugged into the bridge.

    Raises:
        NodeFailed: with the last line the starting process printed.
    """
    command = [sys.executable, "-m", "manor.cli.demo.boot", msgspec.json.encode(spec).decode()]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as starter:
        assert starter.stdout is not None
        told = starter.stdout.readline()
        if told:
            pid = int(json.loads(told)["pid"])
            with open(f"/proc/{pid}/ns/net", "rb") as network:
                netlink.create_veth(spec.host_link, INNER_LINK, network.fileno(), bridge)
                netlink.configure(network.fileno(), INNER_LINK, spec.address, mac=spec.mac)
        _, said = starter.communicate(timeout=BOOT_TIMEOUT_S)
    if starter.returncode != 0:
        raise NodeFailed(f"node {spec.name} did not start: {(said.strip().splitlines() or ['no message'])[-1]}")
    return Running(pid, process.start_time(pid))


def is_alive(running: Running) -> bool:
    try:
        # A zombie is dead: its parent, the machine's init, may take a moment to reap it.
        return process.start_time(running.pid) == running.start_time and process.state(running.pid) not in "ZX"
    except OSError:
        return False


def kill(running: Running) -> None:
    """Simulate a power failure: kill every process of the node, and wait until they are gone."""
    if not is_alive(running):
        return
    pidfd = pidfds.open_pidfd(running.pid)
    try:
        pidfds.send_signal(pidfd, signal.SIGKILL)
        if not pidfds.wait_readable(pidfd, DEATH_TIMEOUT_S):
            raise NodeFailed(f"process {running.pid} of a node did not die within {DEATH_TIMEOUT_S:.0f} s")
    finally:
        os.close(pidfd)
