"""Demo nodes on disks that can fail. Each root is an ext4 image that is mounted only inside its node."""

import contextlib
import fcntl
import os
import struct
import subprocess
import threading
from pathlib import Path
from typing import NamedTuple

from manor.host.kernel import cgroups, mounts, namespaces
from manor.host.kernel.files import remove_tree
from tests.waiting import NODE_ERRORS, wait_until
from tests.wrong_clock import build_library

LEDGER = "/var/lib/ledger"  # one directory of the host in all nodes, so that it survives their faults
DISK_SIZE = "4G"  # sparse
EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, 2  # linux/ext4.h
DAEMONS = ("cantal", "lithos", "verwalter")


class NotApplicable(Exception):
    """The target of a fault is not there at the moment, such as a daemon on a node that is off."""


class Process(NamedTuple):
    pid: int  # on the host
    node_pid: int
    parent: int
    name: str
    state: str
    rss_mib: float
    unit: str  # the last part of its cgroup


class Node:
    def __init__(self, cluster, name):
        self.cluster, self.name = cluster, name
        self.spec, self.address = cluster.spec(name), cluster.address(name)
        self.hardware = threading.Lock()  # held by the fault that controls its power or disk
        self._image = Path(self.spec.directory) / "disk.img"

    @property
    def pid(self):
        """The host pid of its init. It also identifies the current boot."""
        if (running := self.cluster.record.running.get(self.name)) is None:
            raise NotApplicable(f"{self.name} is off")
        return running.pid

    def path(self, inside):
        return Path(f"/proc/{self.pid}/root{inside}")

    def enter(self, *command):
        """Return a command line that runs in the node, without SSH and outside its cgroups."""
        return ["nsenter", f"--target={self.pid}", "--mount", "--net", "--pid", "--uts", "--", *command]

    def run(self, *command, input=""):
        done = subprocess.run(self.enter(*command), input=input, capture_output=True, text=True)
        if done.returncode:
            raise NotApplicable(f"{self.name}: {' '.join(command)}: {done.stderr.strip()}")
        return done.stdout

    def format_disk(self, base):
        self.cluster.make_disk(self.name, base)
        disk = self.spec.disk
        (disk / "etc/dpkg/dpkg.cfg.d/demo").unlink()  # dpkg must sync here
        (disk / "etc/systemd/journald.conf").write_text("[Journal]\nStorage=volatile\nRateLimitBurst=0\n")
        build_library(disk / "usr/lib/wrong_clock.so", LEDGER)
        (disk / "etc/ld.so.preload").write_text("/usr/lib/wrong_clock.so\n")
        options = ["-q", "-m0", "-eremount-ro", "-Elazy_itable_init=0", "-d", disk]
        subprocess.run(["mkfs.ext4", *options, self._image, DISK_SIZE], check=True, stdout=subprocess.DEVNULL)
        remove_tree(disk)
        disk.mkdir()

    def power_on(self):
        def boot():
            subprocess.run(["mount", "-o", "loop", self._image, self.spec.disk], check=True)
            try:
                self.cluster.start_node(self.name)
            finally:
                mounts.unmount(self.spec.disk)

        namespaces.with_private_mounts(boot)

    def power_off(self):
        """Lose the network, everything that was not synced to disk, and all processes."""
        self.cluster.cut(self.name)
        at = cgroups.layout()
        cgroups.freeze(self.spec.cgroup, at=at)  # or processes would see I/O errors first
        try:
            with self._root() as root:
                fcntl.ioctl(root, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
            for one in self.processes():
                self.signal(one, 9)
        finally:
            cgroups.thaw(self.spec.cgroup, at=at)
        self.cluster.kill_node(self.name)
        attached = ["losetup", "--associated", self._image]
        wait_until(lambda: not subprocess.check_output(attached), f"{self._image} is released", tolerate=NODE_ERRORS)

    def break_disk(self):
        """Make the kernel treat the disk as after an I/O error: read-only until the next boot."""
        with self._root():
            self.run("mount", "-o", "remount,abort", "/")

    def fill_disk(self):
        with self._root(), open(self.path("/filler"), "ab") as file:
            for power in range(30, 11, -3):
                with contextlib.suppress(OSError):
                    while True:
                        os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, 1 << power)

    @contextlib.contextmanager
    def _root(self):
        """Open the node's root directory, after making sure that it is the image and no disk of the host."""
        root = os.open(self.path("/"), os.O_RDONLY)
        try:
            device = os.fstat(root).st_dev
            backing = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/loop/backing_file").read_text()
            assert backing.strip() == str(self._image), backing
            yield root
        finally:
            os.close(root)

    def processes(self):
        at = cgroups.layout()
        found = []
        for directory, _, _ in os.walk(f"{at.hierarchy('pids')}{self.spec.cgroup}"):
            with contextlib.suppress(OSError):
                pids = Path(directory, "cgroup.procs").read_text().split()
                unit = os.path.basename(directory).replace("lithos.slice", "lithos.service")  # its place on cgroup v1
                found += filter(None, (_read_process(int(pid), unit) for pid in pids))
        return found

    def daemon(self, name):
        """Return the main process of one of DAEMONS."""
        program = {"cantal": "cantal-agent", "lithos": "lithos_tree"}.get(name, name)
        for one in self.processes():
            if one.unit == f"{name}.service" and one.parent == self.pid:
                with contextlib.suppress(OSError):
                    if one.name == program or program in Path(f"/proc/{one.pid}/cmdline").read_text():
                        return one
        raise NotApplicable(f"{name} is not running on {self.name}")

    def signal(self, process, number):
        """Signal a process unless it has exited. Its pid may have been reused outside the node."""
        with contextlib.suppress(OSError):
            if f"{self.spec.cgroup}/" in Path(f"/proc/{process.pid}/cgroup").read_text():
                os.kill(process.pid, number)


def _read_process(pid, unit):
    try:
        status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
        node_pid, rss_kib = int(status["NSpid"].split()[1]), int(status.get("VmRSS", "0").split()[0])
    except (OSError, IndexError):  # it has exited, or is the host's process that boots the node
        return None
    state = status["State"].split()[0]
    return Process(pid, node_pid, int(status["PPid"]), status["Name"].strip(), state, rss_kib / 1024, unit)
