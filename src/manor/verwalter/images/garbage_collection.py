"""Image garbage collection: list the images in use for `lithos_clean`, and run it once a day."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import Any, Final

from manor.kernel.files import write_whole
from manor.verwalter.election.node import Node
from manor.verwalter.images.store import ImageStore
from manor.verwalter.render.deployer import Deployer
from manor.verwalter.settings import Options

CLEAN_EVERY_S: Final = 86_400.0
CLEANED: Final = ".cleaned"  # its mtime is the time of the last collection, across restarts


def scheduled_images(schedule: Mapping[str, Any]) -> dict[str, list[str]]:
    """The images that a schedule names, by sandbox. Empty if it says nothing about images: then none is deleted.

    The sandbox of a removed role is listed without images, so that the last project's are collected too.
    """
    images = dict(schedule.get("images") or {})
    states = schedule.get("state")
    for name, role in (schedule.get("roles") or {}).items():
        state = states.get(name) if isinstance(states, Mapping) else None
        if isinstance(state, Mapping) and state.get("removed") and isinstance(role.get("sandbox"), str):
            images.setdefault(role["sandbox"], [])
    return images


class GarbageCollector:
    def __init__(self, node: Node, store: ImageStore, deployer: Deployer, options: Options) -> None:
        self._node, self._store, self._deployer, self._options = node, store, deployer, options
        self._directory = options.storage_dir / "used-images"

    def write_used_images(self) -> None:
        """An image is in use if the schedule names it or it was delivered recently."""
        scheduled = self._store.scheduled
        if not scheduled:
            return
        self._directory.mkdir(parents=True, exist_ok=True)
        for sandbox in self._store.sandboxes:
            recent = self._store.receiver.recent(sandbox, self._options.settings.delivery.keep_recent)
            text = "".join(f"{name}\n" for name in sorted({*scheduled.get(sandbox, ()), *recent}))
            path = self._directory / f"{sandbox}.txt"
            if not path.exists() or path.read_text() != text:
                write_whole(path, text.encode())

    def expire_deliveries(self) -> None:
        for sandbox in () if self._options.dry_run else self._store.sandboxes:
            self._store.receiver.expire(sandbox)

    async def collect_if_due(self) -> None:
        """Delete unused images and the remains of failed deliveries, but only under a stable schedule."""
        stamp = self._directory / CLEANED
        if not self._store.sandboxes or self._options.dry_run:
            return
        if not stamp.exists():  # a new node waits a day: its first images may not be scheduled yet
            stamp.touch()
        if time.time() - stamp.stat().st_mtime < CLEAN_EVERY_S or self._node.transport.stable is None:
            return
        if self._options.settings.delivery.clean and self._store.scheduled:
            await self._deployer.clean()
        for sandbox in self._store.sandboxes:
            await asyncio.to_thread(self._store.receiver.sweep, sandbox)
        stamp.touch()
