"""Keep a file for lithos current, whatever the disk does."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import Final

from manor.host.kernel.files import write_whole
from manor.lithos.process_config import standby_path
from manor.verwalter.errors import Errors

RETRY_S: Final = 1.0


class FileWriter:
    """Writes the newest content of one file in a thread. It reports a failure under `subject`, and retries."""

    def __init__(self, path: Path, errors: Errors, subject: str) -> None:
        self._path = path
        self._errors = errors
        self._subject = subject
        self._text: bytes | None = None
        self._changed = asyncio.Event()

    async def run(self) -> None:
        """Write each change, until cancelled."""
        while True:
            await self._wait_for_change()
            self._changed.clear()
            assert self._text is not None
            try:
                await asyncio.to_thread(self._write, self._text)
            except OSError as error:
                self._errors.set("disk", f"{self._path}: {error.strerror}", self._subject)
                await asyncio.sleep(RETRY_S)
                self._changed.set()
            else:
                self._errors.set("disk", None, self._subject)

    def _set_text(self, text: bytes) -> None:
        if text != self._text:
            self._text = text
            self._changed.set()

    async def _wait_for_change(self) -> None:
        await self._changed.wait()

    def _write(self, text: bytes) -> None:
        """Store the content durably, for the next boot. Raises OSError.

        It goes to /run first, so that lithos also gets it while the disk is slow, full or read-only.
        """
        standby = standby_path(self._path)
        with contextlib.suppress(OSError):
            write_whole(standby, text)
        write_whole(self._path, text, durable=True)
        if standby != self._path:
            standby.unlink(missing_ok=True)
