"""manor-build@.service: confine one build. Standard input is verwalter's connection, which only names the project.

When it closes, the worker erases the build's secrets, this process exits, and systemd kills the rest. All mounts are
private, so nothing is left to clean up.
"""

from __future__ import annotations

import contextlib
import os
import select
import shutil
import socket
import subprocess
import time
from pathlib import Path
from typing import Final

from manor.config.dialect import LITHOS
from manor.config.errors import ManorError
from manor.config.loader import load_file
from manor.deploy.node_builds import disk, sandbox
from manor.deploy.node_builds.config import BuildConfig
from manor.deploy.node_builds.network import create_network
from manor.host.container.launch import create_user_namespace
from manor.host.kernel import mounts, namespaces
from manor.host.shell import shell_script
from manor.image_delivery.build_protocol import CACHES, CONFIG, ENABLED_FILE, PACKAGES, Reply, receive, send_reply
from manor.model.path_names import check_sandbox_name

INSTALL: Final = shell_script("apt_install_builder")
FREE_BYTES_MIN: Final = 1 << 30  # a cache is sparse, so its own limit does not protect the node
POLL_S: Final = 0.5
ERASE_WITHIN_S: Final = 60.0


def main() -> None:
    connection = socket.socket(fileno=os.dup(0))
    with contextlib.suppress(EOFError, ConnectionError):
        try:
            _supervise(connection, receive(connection).decode(errors="replace"))
        except (ManorError, OSError, subprocess.CalledProcessError) as error:
            send_reply(connection, Reply(error=str(error)))
            receive(connection)  # the request that reads it


def slice_limits(config: BuildConfig, *, cpus: int, swap_bytes: int) -> list[str]:
    """Return the systemd properties that limit all builds of a node together."""
    return [
        f"CPUQuota={config.cpu_percent * cpus}%",
        f"MemoryMax={config.memory_percent}%",
        f"MemorySwapMax={swap_bytes * config.swap_percent // 100}",
    ]


def _supervise(connection: socket.socket, project: str) -> None:
    check_sandbox_name(project)
    if not os.path.exists(ENABLED_FILE):
        raise ManorError("builds on nodes are disabled; an administrator runs `manor setup --node-builds`")
    config = load_file(CONFIG, BuildConfig, LITHOS).value if CONFIG.exists() else BuildConfig()
    _install_programs(connection)
    limits = slice_limits(config, cpus=os.cpu_count() or 1, swap_bytes=_swap_bytes())
    subprocess.run(["systemctl", "set-property", "--runtime", "manorbuild.slice", *limits], check=True)
    cache_file = CACHES / f"{project}.img"
    while (cache := disk.try_lock(cache_file)) is None:
        _keep_waiting(connection, f"waiting for another build of {project}")
    disk.evict_caches(config)
    namespaces.enter_private_mounts()
    if not os.path.exists("/dev/net/tun"):  # the node is itself a container
        sandbox.make_device(Path("/dev/net/tun"), 10, 200)
    network = create_network(config.allow_networks)
    users = create_user_namespace((sandbox.ID_MAP, sandbox.ID_MAP))
    root = CACHES / ".root"
    root.mkdir(exist_ok=True)
    mounts.mount("root", root, "tmpfs", mounts.MS_NOSUID, "mode=755")
    (root / "disk").mkdir()
    disk.mount_cache(cache, config.project_bytes(shutil.disk_usage(CACHES).total), root / "disk", sandbox.FIRST_ID)
    namespaces.unshare(namespaces.NEWPID)
    if (worker := os.fork()) == 0:
        sandbox.become_worker(root, network, users)
    closed = select.poll()
    closed.register(connection, select.POLLRDHUP)
    while not closed.poll(POLL_S * 1000):
        if os.waitpid(worker, os.WNOHANG)[0]:
            raise ManorError(
                f"the build was killed; if it lacked memory, add swap or raise `memory-percent` in {CONFIG}"
            )
        if not disk.make_space(FREE_BYTES_MIN):
            os.kill(worker, 9)
            cache_file.unlink()  # or the disk would stay full, for the services and for the next build
            raise ManorError(f"less than 1 GiB is free in {CACHES}; free some space")
    select.select([os.pidfd_open(worker)], [], [], ERASE_WITHIN_S)


def _swap_bytes() -> int:
    devices = Path("/proc/swaps").read_text().splitlines()[1:] if os.path.exists("/proc/swaps") else []
    return sum(int(line.split()[-3]) for line in devices) << 10


def _install_programs(connection: socket.socket) -> None:
    """Install the missing build tools. apt has a unit of its own, so that Ctrl-C does not interrupt dpkg."""
    if missing := [package for program, package in PACKAGES.items() if not shutil.which(program)]:
        unit = ["systemd-run", "--quiet", "--wait", "--collect", "--setenv=DEBIAN_FRONTEND=noninteractive"]
        unit.append("--setenv=NEEDRESTART_SUSPEND=1")  # Ubuntu's needrestart would restart daemons, and this build
        unit.append("--property=SyslogIdentifier=manor-apt")
        apt = subprocess.Popen([*unit, "sh", "-c", INSTALL, "sh", *missing], stdin=subprocess.DEVNULL)
        while apt.poll() is None:
            _keep_waiting(connection, f"installing {', '.join(missing)}")
        if apt.returncode:
            remedy = "an administrator runs `manor setup --node-builds`, or installs them on this node"
            raise ManorError(f"apt cannot install {' '.join(missing)} (see `journalctl -t manor-apt`); {remedy}")


def _keep_waiting(connection: socket.socket, reason: str) -> None:
    receive(connection)
    time.sleep(POLL_S)
    send_reply(connection, Reply(waiting=reason))


if __name__ == "__main__":
    main()
