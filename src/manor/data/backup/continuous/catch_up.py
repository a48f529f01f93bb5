"""Answer a restore that waits until the repository has a volume's streams as they are now."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from manor.data.backup.continuous.uploader import Uploader
from manor.data.backup.node import now_ms

CATCH_UP_FILE: Final = "catch-up"  # in a volume's private directory; the restore waits until it is gone
_CAUGHT_UP_WITHIN_S: Final = 5.0


class CatchUp:
    """Methods raise OSError."""

    def __init__(self, private: Path) -> None:
        self._request = private / CATCH_UP_FILE
        self._wanted: int | None = None  # the time that the upload must reach
        self._asked_at = 0.0

    def follow(self, uploader: Uploader, ended: Sequence[Uploader]) -> bool:
        """Take up a request, and end it when it is met or has failed. Return whether it needs an upload now."""
        if self._wanted is None:
            if not self._request.exists():
                return False
            self._wanted = now_ms()
            self._asked_at = time.monotonic()
            for waiting in (*ended, uploader):  # the repository may be back
                waiting.try_again()
        piece = uploader.spool.piece
        if time.monotonic() - self._asked_at > _CAUGHT_UP_WITHIN_S:  # it may receive no more
            self._wanted = min(self._wanted, piece.until)
        is_done = not piece.bases or (uploader.uploaded is not None and uploader.uploaded.until >= self._wanted)
        if uploader.has_just_failed or (is_done and not ended):
            self.end()
            return False
        return not is_done and piece.until >= self._wanted

    def end(self) -> None:
        self._wanted = None
        self._request.unlink(missing_ok=True)
