"""Image garbage collection: list the images in use for `lithos_clean`, and run it daily or when room is short.

An image is in use if the schedule names it, or if it was delivered within `delivery.keep-recent`. A schedule that names
neither images nor removed roles deletes nothing. Space is short above `delivery.clean-above`, or when a delivery has
not fitted; that delivery then waits for the collection.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from manor.host.kernel.clock import settled_time
from manor.host.kernel.files import write_whole
from manor.image_delivery.layers import lower_layers
from manor.image_delivery.receiver import KEPT_S, Place
from manor.verwalter.election.node import Node
from manor.verwalter.images.store import ImageStore
from manor.verwalter.render.deployer import Deployer
from manor.verwalter.render.node_report import IMAGES_MAX, image_directories
from manor.verwalter.settings import Options

CLEAN_EVERY_S: Final = 86_400.0
UNDER_PRESSURE_EVERY_S: Final = 600.0  # and as soon as an image is no longer in use
CLEANED: Final = ".cleaned"  # its mtime is the time of the last collection, across restarts


def scheduled_images(schedule: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return the images that a schedule names, by sandbox.

    Empty if it says nothing about images: then none is deleted.

    The sandbox of a removed role is listed without images, so that the last project's are collected too.
    """
    images = dict(schedule.get("images") or {})
    states = schedule.get("state")
    for name, role in (schedule.get("roles") or {}).items():
        state = states.get(name) if isinstance(states, Mapping) else None
        if isinstance(state, Mapping) and state.get("removed") and isinstance(role.get("sandbox"), str):
            images.setdefault(role["sandbox"], [])
    return images


def _percent_used(directory: Path) -> float:
    """Return the used percentage of the disk's space or inodes, whichever is higher, as `df` counts them."""
    try:
        disk = os.statvfs(directory)
    except FileNotFoundError:
        return 0
    pairs = (disk.f_blocks - disk.f_bfree, disk.f_bavail), (disk.f_files - disk.f_ffree, disk.f_favail)
    return max(100 * used / (used + free or 1) for used, free in pairs)


def _write_list(path: Path, used: set[str]) -> None:
    """Write the list of images in use.

    If the disk has no room for a new list, edit the old one, whose last block usually has room for a few names.

    Unused names become empty lines. The others stay where they are, so neither a reader nor a crash can lose one.
    """
    names = {name.encode() for name in used}
    try:
        write_whole(path, b"".join(name + b"\n" for name in sorted(names)))
    except OSError:
        if not path.exists():
            raise
        listed = path.read_bytes().splitlines()
        lines = [name if name in names else b"\n" * len(name) for name in listed]
        lines += sorted(names.difference(listed))
        with path.open("r+b") as file:
            file.write(b"".join(line + b"\n" for line in lines))


class GarbageCollector:
    def __init__(self, node: Node, store: ImageStore, deployer: Deployer, options: Options) -> None:
        self._node, self._store, self._deployer, self._options = node, store, deployer, options
        self._directory = options.storage_dir / "used-images"
        self._has_new_garbage = False
        self._under_pressure: set[str] = set()  # sandboxes
        self._refused_until = float("-inf")  # monotonic; until then, a refused delivery counts as pressure
        self._listing = threading.Lock()
        self._collecting = asyncio.Lock()

    async def make_room(self) -> None:
        """Collect at once, because an image does not fit. Any sandbox may have garbage on the same disk."""
        now = time.monotonic()
        self._has_new_garbage |= now >= self._refused_until  # a daily collection leaves the unused objects
        self._refused_until = now + UNDER_PRESSURE_EVERY_S
        await asyncio.to_thread(self.write_used_images)
        await self.collect_if_due()

    def write_used_images(self) -> None:
        """Write each sandbox's list of images in use.

        An image is in use if the schedule names it or it was delivered recently.
        """
        with self._listing:
            self._write_lists()

    def _write_lists(self) -> None:
        scheduled, sandboxes = self._store.scheduled, self._store.sandboxes
        if not scheduled:
            return
        self._directory.mkdir(parents=True, exist_ok=True)
        self._under_pressure = {name for name, place in sandboxes.items() if self._lacks_room(place)}
        for sandbox, place in sandboxes.items():
            used = set(scheduled.get(sandbox, ()))
            used |= self._protected(sandbox, place, used)
            path = self._directory / f"{sandbox}.txt"
            listed = set(path.read_text().splitlines()) - {""} if path.exists() else None
            if listed != used:
                _write_list(path, used)
                self._has_new_garbage |= bool(listed and listed - used)

    def _lacks_room(self, place: Place) -> bool:
        """Return whether space is short for a delivery, on the disk or in the node's report.

        The scheduler does not learn of images beyond the report's limit.
        """
        if time.monotonic() < self._refused_until:
            return True
        if _percent_used(place.image_dir) > self._options.settings.delivery.clean_above:
            return True
        return len(list(image_directories(place.image_dir, place.levels))) > IMAGES_MAX // 2

    def _protected(self, sandbox: str, place: Place, scheduled: set[str]) -> set[str]:
        """Return the new images. Under pressure, only those that still wait for their release."""
        receiver, within_s = self._store.receiver, self._options.settings.delivery.keep_recent
        recent, root = set(receiver.recent(sandbox, within_s)), place.image_dir
        layers = {os.path.relpath(layer, root) for name in scheduled for layer in lower_layers(root / name)}
        for name in recent & (scheduled | layers):
            with contextlib.suppress(OSError):  # on a full disk; the image only stays protected for longer
                receiver.mark_scheduled(sandbox, name)
        if sandbox not in self._under_pressure:
            return recent
        by_hand = (name for name in image_directories(root, place.levels) if receiver.image_id(sandbox, name) is None)
        recent |= {name for name in by_hand if (root / name).stat().st_ctime > settled_time() - within_s}
        return {name for name in recent if not receiver.was_scheduled(sandbox, name)}

    def expire_deliveries(self) -> None:
        for sandbox in () if self._options.dry_run else self._store.sandboxes:
            self._store.receiver.expire(sandbox)

    async def collect_if_due(self) -> None:
        """Delete unused images and the remains of failed deliveries, but only under a stable schedule."""
        async with self._collecting:
            await self._collect_if_due()

    async def _collect_if_due(self) -> None:
        stamp = self._directory / CLEANED
        if not self._store.sandboxes or self._options.dry_run:
            return
        if not stamp.exists():  # a new node waits a day: its first images may not be scheduled yet
            stamp.touch()
        is_due = abs(time.time() - stamp.stat().st_mtime) >= (
            UNDER_PRESSURE_EVERY_S if self._under_pressure else CLEAN_EVERY_S
        )
        if not (is_due or (self._under_pressure and self._has_new_garbage)) or self._node.transport.stable is None:
            return
        await asyncio.to_thread(self.write_used_images)  # an image or a schedule may have arrived since
        self._has_new_garbage = False
        if self._options.settings.delivery.clean and self._store.scheduled:
            await self._deployer.clean()
            self._store.report_deletion()
        for sandbox in self._store.sandboxes:
            await asyncio.to_thread(
                self._store.receiver.sweep, sandbox, 0 if sandbox in self._under_pressure else KEPT_S
            )
        stamp.touch()
