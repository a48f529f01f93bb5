"""Service discovery on each node: write the schedule's service map to the file that lithos watches."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

import msgspec

from manor.kernel.files import write_whole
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
                if self._text:
                    await asyncio.to_thread(write_whole, self._path, self._text)
                else:
                    self._path.unlink(missing_ok=True)
            except OSError as error:
                self._errors.set("disk", f"{self._path}: {error.strerror}", "services")
                await asyncio.sleep(RETRY_S)
                self._changed.set()
            else:
                self._errors.set("disk", None, "services")
