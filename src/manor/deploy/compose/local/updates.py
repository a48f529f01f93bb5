"""Change a background run: a later `manor up -d` has its supervisor remove some services and add others.

The supervisor serves one connection at a time, and does not exit on its own during it. It first sends its `Inventory`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from manor.deploy.compose.local import channel
from manor.deploy.compose.local.background import BackgroundRun, LocalService
from manor.deploy.compose.local.network import NAME_SERVER, Namespaces, PublishedPort, update_hosts, update_network
from manor.deploy.compose.local.resolvers import Member, Reach, member_reach
from manor.deploy.compose.local.supervisor import Process, Supervisor
from manor.deploy.compose.local.volumes import delete_unused_files
from manor.host.kernel.files import closing_fd
from manor.vagga.run.supervisor import readable


@dataclass(frozen=True)
class PlannedService:
    """What a run knows of a service, even if a later command's profiles leave it out."""

    fingerprint: str
    member: Member
    hosts_file: Path
    processes: list[Process]
    ports: list[PublishedPort] = field(default_factory=list)
    files: list[Path] = field(default_factory=list)  # that it mounts from the run's private directory


@dataclass
class Inventory:
    """Services, and the address of each network namespace. As a request, it adds them."""

    services: dict[str, PlannedService] = field(default_factory=dict)
    addresses: dict[str, str] = field(default_factory=dict)

    @property
    def processes(self) -> list[Process]:
        return [process for service in self.services.values() for process in service.processes]

    @property
    def ports(self) -> list[PublishedPort]:
        return [port for service in self.services.values() for port in service.ports]

    def reaches(self) -> dict[str, Reach]:
        members = [service.member for service in self.services.values()]
        owners = [member for member in members if member.owner == member.name]
        return {owner.name: member_reach(owner, members, self.addresses, str(NAME_SERVER)) for owner in owners}

    def listing(self) -> list[LocalService]:
        listing = {process.name: LocalService(service=process.name) for process in self.processes}
        for port in self.ports:
            listing[port.service].published.append(f"{port.address}->{port.target}")
        return list(listing.values())


@dataclass(frozen=True)
class Removal:
    """A request to stop services and close their ports."""

    names: list[str]


@dataclass(frozen=True)
class Connection:
    """A later command's connection to the supervisor, which deletes `scratch` when it exits."""

    peer: socket.socket
    scratch: Path
    inventory: Inventory


def connect(run: BackgroundRun, held: contextlib.ExitStack) -> Connection | None:
    """Connect to a run's supervisor, waiting until it is free.

    None if the run is ending, or if another version of manor started it.
    """
    state = run.state()
    if state is None or state.protocol != channel.protocol_version():
        return None
    peer = held.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
    with contextlib.suppress(ConnectionError, FileNotFoundError), _address(Path(state.scratch)) as address:
        peer.connect(address)
        _, uid, _ = struct.unpack("iII", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        if uid != os.geteuid():  # /tmp was cleaned, and somebody else has taken the name
            return None
        return Connection(peer, Path(state.scratch), channel.receive(peer))
    return None


def listen(scratch: Path) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with _address(scratch) as address:
        listener.bind(address)
    listener.listen()
    return listener


@contextlib.contextmanager
def _address(scratch: Path) -> Iterator[str]:
    with closing_fd(os.open(scratch, os.O_PATH)) as fd:
        yield f"/proc/self/fd/{fd}/updates"  # socket paths are limited to 107 bytes


class UpdatableSupervisor(Supervisor):
    """The supervisor of a background run."""

    def __init__(
        self, inventory: Inventory, namespaces: Namespaces, scratch: Path, run: BackgroundRun, listener: socket.socket
    ) -> None:
        super().__init__(inventory.processes, namespaces, scratch, run)
        self._inventory = inventory
        self._run = run
        self._listener = listener
        self._reaches = inventory.reaches()

    async def wait(self) -> None:
        while not self.stopping.is_set() and (live := [task for task in self.tasks.values() if not task.done()]):
            if await self._has_input(self._listener, *live):
                with self._listener.accept()[0] as peer, contextlib.suppress(ConnectionError):
                    await self._serve(peer)
                self._delete_unused_files()
                self.fail_missing_dependencies()
            await asyncio.gather(*(task for task in self.tasks.values() if task.done()))  # raises their errors
        await super().wait()

    def _delete_unused_files(self) -> None:
        """Delete the generated files that no service mounts.

        A command writes the secrets of all its services, also if it then fails or leaves them as they are.
        """
        used = {file for service in self._inventory.services.values() for file in service.files}
        delete_unused_files(self._scratch, used)

    async def _has_input(self, source: socket.socket, *tasks: asyncio.Task[None]) -> bool:
        """Wait for input. False if the shutdown begins first, or one of the tasks ends."""
        ready = asyncio.create_task(readable(source.fileno()))
        stopping = asyncio.create_task(self.stopping.wait())
        done, _ = await asyncio.wait([ready, stopping, *tasks], return_when=asyncio.FIRST_COMPLETED)
        ready.cancel()
        stopping.cancel()
        await asyncio.wait([ready])
        return ready in done and not self.stopping.is_set()

    async def _serve(self, peer: socket.socket) -> None:
        channel.send(peer, self._inventory)
        while await self._has_input(peer):
            request = channel.receive(peer)
            try:
                if isinstance(request, Removal):
                    await self._remove_services(request.names)
                else:
                    self._add_services(request)
            except OSError as error:
                channel.send(peer, error)
            else:
                channel.send(peer, None)

    async def _remove_services(self, names: list[str]) -> None:
        removed = Inventory({name: self._inventory.services.pop(name) for name in names})
        await self.remove(removed.processes)
        for port in removed.ports:
            with port.listener:
                port.listener.shutdown(socket.SHUT_RDWR)  # also ends the copies in other processes
        self._run.record_services(removed=[process.name for process in removed.processes])

    def _add_services(self, added: Inventory) -> None:
        inventory = Inventory(self._inventory.services | added.services, added.addresses)
        reaches = inventory.reaches()
        for process in added.processes:
            _adopt_descriptors(process)
        update_network(self._namespaces, inventory.addresses, added.ports, reaches)
        for service in self._inventory.services.values():
            owner = service.member.owner
            if owner in reaches:
                update_hosts(service.hosts_file, self._reaches[owner], reaches[owner])
        self._inventory = inventory
        self._reaches |= reaches
        self.add(added.processes)
        self._run.record_services(added=added.listing())


def _adopt_descriptors(process: Process) -> None:
    """Reopen a process's mount descriptors in the supervisor.

    A volume's `subpath` is mounted from a descriptor of the command that planned it, which is about to exit.
    """
    mounts = list(process.plan["container"]["mounts"])
    for index, (kind, source, target, size, mode) in enumerate(mounts):
        if isinstance(source, tuple) and source[0].startswith("/proc/"):
            ours = f"/proc/{os.getpid()}/fd/{os.open(source[0], os.O_PATH)}"
            mounts[index] = (kind, (ours, source[1]), target, size, mode)
    process.plan["container"]["mounts"] = mounts
