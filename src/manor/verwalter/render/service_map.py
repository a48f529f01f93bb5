"""Service discovery on each node: write the schedule's service map to the file that lithos watches."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import Final

import msgspec

from manor.kernel.files import write_whole
from manor.lithos.process_config import standby_path
from manor.verwalter.errors import Errors
from manor.verwalter.schedule import Envelope, found_at

FILE_NAME: Final = "services.json"
RETRY_S: Final = 1.0


class ServiceMapWriter:
    """Keeps STORAGE_DIR/services.json current. The file survives a reboot, so names resolve before an election."""

    def __init__(self, storage_dir: Path, hostname: str, errors: Errors) -> None:
        self._path, self._hostname, self._errors = storage_dir / FILE_NAME, hostname, errors
        self._text: bytes | None = None
        self._changed = asyncio.Event()

    def want(self, envelope: Envelope) -> None:
        """Take the schedule that is now in force."""
        network, text = envelope.data.get("network"), b""
        if isinstance(network, dict) and "version" in network:
            text = msgspec.json.encode({**network, "node": self._hostname}, order="sorted")
        refused = found_at(network, "errors")
        reasons = [f"services of {name}: {why}" for name, why in refused.items()] if isinstance(refused, dict) else []
        self._errors.set("config", "; ".join(reasons[:5]) or None, "services")
        if text != self._text:
            self._text = text
            self._changed.set()

    async def run(self) -> None:
        """Write each change, until cancelled."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            try:
                await asyncio.to_thread(self._write, self._text)
            except OSError as error:
                self._errors.set("disk", f"{self._path}: {error.strerror}", "services")
                await asyncio.sleep(RETRY_S)
                self._changed.set()
            else:
                self._errors.set("disk", None, "services")

    def _write(self, text: bytes | None) -> None:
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
