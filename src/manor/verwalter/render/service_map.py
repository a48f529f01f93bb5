"""Service discovery on each node: write the schedule's service map to the file that lithos watches."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Set
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.kernel.files import write_whole
from manor.lithos.process_config import standby_path
from manor.model.schedule import Envelope, found_at
from manor.verwalter.errors import Errors
from manor.verwalter.render.file_writer import FileWriter

FILE_NAME: Final = "services.json"
POLL_S: Final = 0.25  # for the return of dead nodes


class ServiceMapWriter(FileWriter):
    """Keeps STORAGE_DIR/services.json current. The file survives a reboot, so names resolve before an election.

    A node that is dead in the schedule but seen from here is written as alive, so its services wait for no leader.
    """

    def __init__(
        self, storage_dir: Path, hostname: str, errors: Errors, alive_hosts: Callable[[], Set[str]] = frozenset
    ) -> None:
        super().__init__(storage_dir / FILE_NAME, errors, "services")
        self._hostname = hostname
        self._alive_hosts = alive_hosts
        self._network: dict[str, Any] = {}
        self._dead: set[str] = set()
        self._returned: set[str] = set()

    def want(self, envelope: Envelope) -> None:
        """Take the schedule that is now in force."""
        network = envelope.data.get("network")
        self._network = network if isinstance(network, dict) and "version" in network else {}
        nodes = self._network.get("nodes")
        self._dead = {host for host in nodes if found_at(nodes, host, "dead")} if isinstance(nodes, dict) else set()
        refused = found_at(network, "errors")
        reasons = [f"services of {name}: {why}" for name, why in refused.items()] if isinstance(refused, dict) else []
        self._errors.set("config", "; ".join(reasons[:5]) or None, "services")
        self._encode()

    def _find_returned(self) -> set[str]:
        return self._dead & self._alive_hosts() if self._dead else set()

    def _encode(self) -> None:
        network, self._returned = self._network, self._find_returned()
        if self._returned:
            alive = {host: {**network["nodes"][host], "dead": False} for host in self._returned}
            network = {**network, "nodes": network["nodes"] | alive}
        text = msgspec.json.encode({**network, "node": self._hostname}, order="sorted") if network else b""
        self._set_text(text)

    async def _wait_for_change(self) -> None:
        while not self._changed.is_set():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_S if self._dead else None):
                    await self._changed.wait()
            if self._find_returned() != self._returned:
                self._encode()

    def _write(self, text: bytes) -> None:
        standby = standby_path(self._path)
        try:
            if text:
                write_whole(self._path, text)
            elif self._path.exists():
                self._path.unlink()
        except OSError:
            with contextlib.suppress(OSError):  # routes must follow instances whatever the disk does
                if text and not (standby.exists() and standby.read_bytes() == text):
                    write_whole(standby, text)
            raise
        if standby != self._path:
            standby.unlink(missing_ok=True)
