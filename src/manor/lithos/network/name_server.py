"""The process that runs the resolvers of all containers. `name_server_launcher.py` hands it their sockets.

It is separate from the supervisor, so that names resolve while that restarts, and a flood of queries cannot stall it.
It reads each container's zone from a file, and lets go of the container when that file is gone.

After an upgrade it re-executes itself and keeps the sockets, in which queries wait meanwhile. Its arguments and
messages therefore pass between releases, and must stay compatible.
"""

from __future__ import annotations

import sys

if __name__ == "__main__":
    sys.modules["ssl"] = None  # type: ignore[assignment]  # asyncio then does without OpenSSL, and its memory

import asyncio
import contextlib
import json
import os
import signal
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from manor.host.kernel import cgroups
from manor.lithos.network import dns
from manor.lithos.network.dns_resolver import Resolver

MODULE: Final = "manor.lithos.network.name_server"
ZONE_FILE: Final = "zone.json"
UPSTREAMS_FILE: Final = "name-servers"
STOP: Final = b"stop"
VERSION: Final = b"version "
SWEEP_INTERVAL_S: Final = 1.0
_PATH_BYTES_MAX: Final = 4_096


class _Container:
    """The resolver of one container.

    `fds`: its network namespace, its UDP and TCP sockets, and the lock that says that it is being served.
    """

    def __init__(self, directory: Path, fds: list[int]) -> None:
        namespace, udp, tcp, self._lock = self.fds = fds
        self.zone_file = directory / ZONE_FILE
        self._stamp, self._records = (0, 0), dns.Records(dns.Zone())
        upstreams = []
        with contextlib.suppress(FileNotFoundError):  # it has been removed already
            upstreams = (directory / UPSTREAMS_FILE).read_text().split()
        sockets = socket.socket(fileno=udp), socket.socket(fileno=tcp)
        self.resolver = Resolver(namespace, sockets, self._current_records, upstreams)

    def _current_records(self) -> dns.Records:
        found = self.zone_file.stat()
        if (stamp := (found.st_ino, found.st_mtime_ns)) != self._stamp:
            zone = json.loads(self.zone_file.read_bytes())
            networks = tuple(zone.get("networks", ()))
            forwards = zone.get("forwards", True)
            self._records = dns.Records(dns.Zone(zone.get("hosts", {}), zone.get("tasks", {}), networks, forwards))
            self._stamp = stamp
        return self._records

    def close(self) -> None:
        self.resolver.close()
        os.close(self._lock)


def command(control: socket.socket, path: Path, cgroup: str, version: str) -> list[str]:
    """Return the name server's command line.

    Each further argument is a container to take over: its four descriptors and its directory.
    """
    return [sys.executable, "-P", "-m", MODULE, str(control.fileno()), str(path), cgroup, version]


async def serve(control: socket.socket, path: Path, cgroup: str, version: str, inherited: Iterable[str]) -> None:
    """Serve the containers that arrive on `control`, until its `path` is removed."""
    containers, wanted = [], version
    for text in inherited:
        *fds, directory = text.split(",", 4)
        containers.append(_Container(Path(directory), [int(fd) for fd in fds]))

    def receive() -> None:
        nonlocal wanted
        message, fds, *_ = socket.recv_fds(control, _PATH_BYTES_MAX, 4)
        if message == STOP:
            os.write(fds[0], str(os.getpid()).encode())
        elif message.startswith(VERSION):
            wanted = message.removeprefix(VERSION).decode()
        else:
            containers.append(_Container(Path(os.fsdecode(message)), fds))

    asyncio.get_running_loop().add_reader(control, receive)
    while os.path.exists(path):
        await asyncio.sleep(SWEEP_INTERVAL_S)
        for container in [served for served in containers if not os.path.exists(served.zone_file)]:
            containers.remove(container)
            container.close()
        if wanted != version:
            await _execute(command(control, path, cgroup, wanted), containers)


async def _execute(words: list[str], containers: list[_Container]) -> None:
    await asyncio.gather(*(container.resolver.pause() for container in containers))
    for container in containers:
        words.append(",".join([*map(str, container.fds), str(container.zone_file.parent)]))
        for fd in container.fds:
            os.set_inheritable(fd, True)
    os.execv(words[0], words)


def main(control_fd: str, path: str, cgroup: str, version: str, *inherited: str) -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    with contextlib.suppress(OSError):
        cgroups.join(cgroup)  # it must outlive the service or the login session that started it
    asyncio.run(serve(socket.socket(fileno=int(control_fd)), Path(path), cgroup, version, inherited))


if __name__ == "__main__":
    main(*sys.argv[1:])
