"""The files beside the plan that nginx looks for at each GET, so that a deployment needs no reload."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple


class RequestFiles(NamedTuple):
    """verwalter writes these files. A service is named `ROLE/DAEMON`."""

    plan_dir: Path

    @property
    def assets(self) -> Path:
        """Has a directory for each service, with the files to send if the service lacks them. See `asset_store.py`."""
        return self.plan_dir / "assets"

    @property
    def overlaps(self) -> Path:
        """Has an empty file for each service of which two releases run."""
        return self.plan_dir / "overlaps"

    def overlap_of(self, service: str) -> Path:
        return self.overlaps / service.replace("/", "+")

    def mark_overlaps(self, services: Collection[str]) -> None:
        """Raises OSError."""
        wanted = set(map(self.overlap_of, services))
        present = set(self.overlaps.glob("*"))
        for file in wanted - present:
            self.overlaps.mkdir(exist_ok=True)
            file.touch()
        for file in present - wanted:
            file.unlink()
