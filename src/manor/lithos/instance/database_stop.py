"""Let a server that keeps its data in memory save it before its container stops. The others recover from their logs.

Such a server gets SIGTERM itself, and the main process gets the stop signal only once the server has exited.
A script may not forward the signal, and its own exit would kill the server.
Redis exits at once if it has nothing to save, and goes on serving if it cannot save.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from manor.host.databases import redis
from manor.host.databases.capabilities import Memory
from manor.host.databases.detection.running import RunningServer, memory_servers_among
from manor.host.kernel import cgroups, process
from manor.host.lithos_files.killed_servers import write_killed_server
from manor.host.lithos_files.master_config import Places
from manor.host.lithos_files.service_map_file import standby_path
from manor.host.lithos_files.state import Record
from manor.host.volumes.presence import read_own_volumes
from manor.lithos.instance.volume_sharers import shared_directories
from manor.model.volumes.unsaved import KilledServer

SCRIPT_ENDS_WITHIN_S: Final = 0.2  # after its server, before it gets the stop signal
_FREE_BYTES_MIN: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class MemoryServer:
    """A process that saves its data to a volume."""

    pid: int
    start_time: int
    volume: str
    memory: Memory = redis.MEMORY

    @property
    def is_alive(self) -> bool:
        return process.is_alive(self.pid, self.start_time)

    @property
    def is_saving(self) -> bool:
        return self.memory.is_saving(self.pid)

    @property
    def logs_every_write(self) -> bool:
        """Return whether a kill would lose nothing: it has an append-only file, and the space to write it."""
        with contextlib.suppress(OSError):  # it has exited
            disk = os.statvfs(f"/proc/{self.pid}/cwd")
            has_space = disk.f_bavail * disk.f_frsize >= _FREE_BYTES_MIN and not disk.f_flag & os.ST_RDONLY
            return has_space and self.memory.has_log(self.pid)
        return False

    def terminate(self) -> None:
        with contextlib.suppress(ProcessLookupError), open(os.pidfd_open(self.pid), "rb") as pidfd:
            if self.is_alive:
                signal.pidfd_send_signal(pidfd.fileno(), signal.SIGTERM)


@dataclass(frozen=True, slots=True)
class MemoryServers:
    """Observes those servers in a node's containers."""

    places: Places
    own_volumes: Path | None = None  # see `host/volumes/presence.py`
    layout: cgroups.Layout | None = None

    def find(self, record: Record) -> list[MemoryServer]:
        """Return a container's servers, unless its config asks for a kill."""
        servers = []
        with contextlib.suppress(OSError):  # it has been removed
            directories = shared_directories(self.places.files_of(record.id))
            if not directories or record.stop_signal == "KILL":
                return []
            for server in _servers_in(record, self.layout):
                tops = [top for top in directories if server.directory_below(top) is not None]
                with contextlib.suppress(ProcessLookupError):
                    if tops and (memory := server.engine.memory) is not None:
                        volume = directories[max(tops, key=len)]
                        servers.append(MemoryServer(server.pid, process.start_time(server.pid), volume, memory))
        return servers

    def volumes(self, record: Record) -> tuple[str, ...]:
        """Return the volumes to which a container's servers save."""
        return tuple(sorted({server.volume for server in self.find(record)}))

    def unsaved(self, record: Record) -> tuple[str, ...]:
        """Return the volumes that would lack writes if the container were killed now."""
        return tuple(sorted({server.volume for server in self.find(record) if not server.logs_every_write}))

    def is_saving(self, record: Record) -> bool:
        return any(server.is_saving for server in self.find(record))

    def must_save(self, record: Record) -> bool:
        """Return whether a volume of its stopping servers is about to be copied, as by a move."""
        if self.own_volumes is None:
            return False
        try:
            own = read_own_volumes(standby_path(self.own_volumes))  # it exists while verwalter's disk is full
            if not own.node:
                own = read_own_volumes(self.own_volumes)
        except OSError:
            return True
        sandbox = record.name.partition("/")[0]
        return any(f"{sandbox}/{volume}" in own.must_save for volume in record.saving)

    def note_kill(self, record: Record, volume: str) -> KilledServer:
        killed = KilledServer(id=record.id, instance=record.name, volume=volume, grace_s=record.kill_timeout)
        write_killed_server(self.places, killed)
        return killed


def _servers_in(record: Record, layout: cgroups.Layout | None) -> Iterator[RunningServer]:
    """Yield a container's servers, without the children that they fork to write a snapshot."""
    pids = cgroups.processes(record.cgroup, recursive=True, at=layout) if record.cgroup else []
    servers = {server.pid: server for server in memory_servers_among(pids)}
    for pid, server in servers.items():
        with contextlib.suppress(ProcessLookupError):
            if process.parent(pid) not in servers:
                yield server
