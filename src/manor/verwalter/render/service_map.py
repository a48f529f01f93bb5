"""Service discovery on each node: write the schedule's service map to the file that lithos watches."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Set
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.host.kernel.files import write_whole
from manor.host.kernel.timed_wait import wait_at_most
from manor.lithos.process_config import standby_path
from manor.model.schedule import Envelope, found_at
from manor.verwalter.errors import Errors
from manor.verwalter.render.file_writer import FileWriter

FILE_NAME: Final = "services.json"
POLL_S: Final = 0.25  # for the return of dead nodes
_HEALTHY_POLL_S: Final = 1.0  # as often as cantal is polled


class _QuietPart(msgspec.Struct):
    quiet: dict[str, object] = {}


class ServiceMapWriter(FileWriter):
    """Keeps STORAGE_DIR/services.json current. The file survives a reboot, so names resolve before an election.

    This node's own view of its peers corrects the schedule, so that its routes wait for no leader: a dead node that is
    seen from here is written as alive, and a living one that is not as silent.
    """

    def __init__(
        self,
        storage_dir: Path,
        hostname: str,
        errors: Errors,
        alive_hosts: Callable[[], Set[str]] = frozenset,
        silent_hosts: Callable[[], Set[str]] = frozenset,
    ) -> None:
        super().__init__(storage_dir / FILE_NAME, errors, "services")
        self._hostname = hostname
        self._alive_hosts = alive_hosts
        self._silent_hosts = silent_hosts
        self._network: dict[str, Any] = {}
        self._dead: set[str] = set()
        self._living_peers: set[str] = set()
        self._corrections: dict[str, dict[str, bool]] = {}
        self._flushed_quiet: set[str] = set()

    def want(self, envelope: Envelope) -> None:
        """Take the schedule that is now in force."""
        network = envelope.data.get("network")
        refused = found_at(network, "errors")
        reasons = [f"services of {name}: {why}" for name, why in refused.items()] if isinstance(refused, dict) else []
        self._errors.set("config", "; ".join(reasons[:5]) or None, "services")
        self._take(network)

    def resume(self) -> None:
        """Take the map that lithos is using. After a restart without a majority, no schedule arrives."""
        standby = standby_path(self._path)
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            network = msgspec.json.decode((standby if standby.exists() else self._path).read_bytes())
            nodes = found_at(network, "nodes")
            if isinstance(nodes, dict) and all(isinstance(node, dict) for node in nodes.values()):
                for node in nodes.values():
                    node.pop("silent", None)
                self._take(network)

    def _take(self, network: object) -> None:
        self._network = network if isinstance(network, dict) and "version" in network else {}
        nodes = self._network.get("nodes")
        hosts = {host for host, node in nodes.items() if isinstance(node, dict)} if isinstance(nodes, dict) else set()
        self._dead = {host for host in hosts if found_at(nodes, host, "dead")}
        self._living_peers = hosts - self._dead - {self._hostname}
        self._encode()

    def _find_corrections(self) -> dict[str, dict[str, bool]]:
        returned = self._dead & self._alive_hosts() if self._dead else set()
        silent = self._living_peers & self._silent_hosts() if self._living_peers else set()
        return {host: {"dead": False} for host in returned} | {host: {"silent": True} for host in silent}

    def _encode(self) -> None:
        network = self._network
        self._corrections = self._find_corrections()
        if self._corrections:
            corrected = {host: network["nodes"][host] | fields for host, fields in self._corrections.items()}
            network = {**network, "nodes": network["nodes"] | corrected}
        text = msgspec.json.encode({**network, "node": self._hostname}, order="sorted") if network else b""
        self._set_text(text)

    def _poll_interval_s(self) -> float | None:
        if self._dead or self._corrections:
            return POLL_S
        return _HEALTHY_POLL_S if self._living_peers else None

    async def _wait_for_change(self) -> None:
        while not self._changed.is_set():
            await wait_at_most(self._changed, self._poll_interval_s())
            if self._find_corrections() != self._corrections:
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
        self._flush_if_quiet_changed(text)

    def _flush_if_quiet_changed(self, text: bytes) -> None:
        """Keep a copy quiet after a power loss. lithos has the map by now, so it does not wait for the disk."""
        quiet = set(msgspec.json.decode(text, type=_QuietPart).quiet) if text else set()
        if quiet - self._flushed_quiet:
            write_whole(self._path, text, durable=True)
        self._flushed_quiet = quiet
