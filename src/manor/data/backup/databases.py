"""Observe the database servers that run on a volume, and have them save or check their data."""

from __future__ import annotations

import posixpath
import time
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from manor.config.errors import ManorError
from manor.config.program_errors import without_middle
from manor.data.backup import inside, isolated
from manor.data.backup.model import BackupFailed, Target
from manor.host.databases.capabilities import Engine
from manor.host.databases.detection.running import running_servers
from manor.host.databases.sources import Source
from manor.host.kernel import tcp_sockets
from manor.host.kernel.process import is_alive
from manor.host.lithos_files.state import Record
from manor.host.shell import shell_command
from manor.host.shell.statuses import NO_SHELL, UNAVAILABLE
from manor.lithos.instance.secret_arguments import reveal_arguments
from manor.lithos.master.bootstrap import read_master_config
from manor.lithos.validation.machine_config import read_configured

_CHECK_WITHIN_S: Final = 4 * 3600.0
_RETRY_AFTER_S: Final = 1.0


class VolumeServer(NamedTuple):
    """The first process of a server whose data is in a volume."""

    container: Record
    engine: Engine
    pid: int
    directory: str  # relative to the volume

    @property
    def has_log(self) -> bool:
        """Whether it keeps its data in memory, and logs each write."""
        return self.engine.memory is not None and self.engine.memory.has_log(self.pid)

    def save(self, target: Target, *, only_changes: bool = False) -> None:
        """Have it write what is only in its memory. Raises BackupFailed."""
        try:
            if self.engine.memory is not None and not self.has_log:
                self.engine.memory.save(self.pid, partial(read_command, target, self.container), only_changes)
        except ManorError as error:
            raise BackupFailed("method", str(error)) from error

    def source(self, target: Target) -> Source:
        """Return what it will load at its next start."""
        memory = self.engine.memory
        if memory is None:
            return Source(self.engine.name, self.directory)
        name = memory.snapshot_name(self.pid, partial(read_command, target, self.container))
        # A log that was turned on while it ran is off again after a restart.
        if self.has_log and isolated.configured_data_names(target) != {name}:
            log = memory.open_log(self.pid)
            # It adopts a log from before logs had a directory. Of staged content, only that directory is recorded.
            return Source(self.engine.name, self.directory, True, (log, *posixpath.split(log)) if log else None)
        return Source(self.engine.name, self.directory, False, (name,) if name else None)


def servers_on(volume: Path, containers: Iterable[Record]) -> list[VolumeServer]:
    found: dict[tuple[str, str], VolumeServer] = {}
    for container in containers:
        for server in running_servers(container):
            if (directory := server.directory_below(volume)) is not None:
                key = server.engine.name, directory
                found.setdefault(key, VolumeServer(container, server.engine, server.pid, directory))
    return list(found.values())


def find_memory_server(target: Target) -> VolumeServer | None:
    return next((one for one in servers_on(target.path, inside.containers_using(target)) if one.engine.memory), None)


def read_command(target: Target, container: Record) -> tuple[list[str], dict[str, str]]:
    """Return a container's arguments and variables. A server may have overwritten both in /proc with its title."""
    places = read_master_config(target.master)[1]
    entries = read_configured(places, only=target.sandbox).sandboxes[target.sandbox].entries.values()
    for instance in (instance for entry in entries for instance in entry.instances):
        if str(instance.name) == container.name:
            variables = isolated.environment_of(target, instance)
            return list(reveal_arguments(places.files_of(container.id), instance.arguments)), variables
    return [], {}


def processes(container: Record, server: Engine) -> list[int]:
    return [running.pid for running in running_servers(container) if running.engine.name == server.name]


def is_starting(container: Record) -> bool:
    """Return whether one of its servers shows that it takes no connections yet."""
    return any(one.engine.is_starting and one.engine.is_starting(one.pid) for one in running_servers(container))


def listening_sockets(container: Record) -> list[tcp_sockets.ListeningSocket]:
    """Raises isolated.Exited."""
    if container.init_pid is None or not is_alive(container.init_pid, container.init_start_time):
        raise isolated.Exited
    return list(tcp_sockets.listening_sockets(container.init_pid))


def takes_connections(target: Target, container: Record, server: Engine, *, is_listening: bool = True) -> bool:
    """Return whether a server has started. For most engines, it is enough that the container `is_listening`."""
    if is_starting(container):
        return False
    needs_ping = server.ping and (server.is_starting is not None or not is_listening)
    return not needs_ping or inside.run(target, container, shell_command(server.ping), within_s=60).status != 1


def check_server(target: Target, container: Record, server: Engine) -> str:
    """Run the engine's own check, since a server starts without reading its tables. Return what that has proved.

    Raises ManorError if the data is corrupt.
    """
    deadline = time.monotonic() + isolated.HEALTHY_WITHIN_S
    while server.check and processes(container, server):
        # A health check may pass during crash recovery.
        was_serving = bool(listening_sockets(container)) and takes_connections(target, container, server)
        output = inside.OutputHead()
        try:
            ended = inside.run(
                target, container, shell_command(server.check), write=output.write, within_s=_CHECK_WITHIN_S
            )
        except BackupFailed as error:  # some servers exit when they read a corrupt page
            ended = inside.Ended(1, str(error))
        name, _, findings = output.content.decode(errors="replace").partition("\n")
        if ended.status == 0:
            return f"{name} passed"
        if ended.status not in (UNAVAILABLE, NO_SHELL):
            cause = without_middle(" ".join((findings or ended.errors).split())) or "no message"
            raise ManorError(f"{name or 'the check'} failed on the restored data: {cause}")
        if was_serving or time.monotonic() > deadline:
            return f"{server.name} was not checked, for lack of a client or a login"
        time.sleep(_RETRY_AFTER_S)
    return f"{server.name} was not checked, because it does not run in this service"
