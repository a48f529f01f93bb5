"""This node's images and releases, and the images that the schedule wants here."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final, TypeVar

from manor.config.errors import ManorError
from manor.image_delivery.layers import missing_layers
from manor.image_delivery.receiver import Place, Receiver
from manor.image_delivery.releases import Releases
from manor.model.delivery_errors import NoSpace
from manor.verwalter.render.node_report import Reporter
from manor.verwalter.settings import Options

T = TypeVar("T")

AWAITED_FOR_S: Final = 1800.0  # as long as a sender waits for a node to report an image

_THREADS: Final = ThreadPoolExecutor(16, thread_name_prefix="delivery")


async def in_delivery_thread(function: Callable[..., T], *arguments: Any) -> T:
    """Call `function` in the thread pool for deliveries.

    Deliveries wait for locks and the disk, and must not use up the threads that the rest of the daemon needs.
    """
    return await asyncio.get_running_loop().run_in_executor(_THREADS, function, *arguments)


class ImageStore:
    def __init__(self, options: Options, reporter: Callable[[], Reporter]) -> None:
        """Set up the store.

        `reporter` is a function because the reporter is created later, from this store's receiver.
        """
        self._reporter = reporter
        self.state_dir = options.storage_dir / "delivery"
        self.receiver = Receiver(self.place, self.state_dir)
        self.releases = Releases(options.config_dir / "runtime")
        self.scheduled: Mapping[str, list[str]] = {}  # sandbox -> image names
        self.changed = asyncio.Event()  # the schedule, or the images: one that has arrived may lack layers
        self.read_releases: Callable[[], Awaitable[None]] = partial(asyncio.sleep, 0)  # into the scheduler's input
        self.make_room: Callable[[], Awaitable[None]] = partial(asyncio.sleep, 0)  # by deleting unused images

    async def begin(self, sandbox: str, name: str, manifest: bytes) -> dict[str, Any]:
        """Start a delivery like `Receiver.begin`, and delete unused images if this one does not fit."""
        begin = partial(self.receiver.begin, sandbox, name, manifest)
        with contextlib.suppress(NoSpace):
            return await in_delivery_thread(begin)
        with contextlib.suppress(ManorError, OSError):  # the periodic collection reports its own failures
            await self.make_room()
        return await in_delivery_thread(begin)

    @property
    def sandboxes(self) -> Mapping[str, Place]:
        lithos = self._reporter().lithos
        return {} if lithos is None else lithos.sandboxes

    def place(self, sandbox: str) -> Place | None:
        lithos = self._reporter().lithos
        return None if lithos is None else lithos.place(sandbox)

    def missing(self) -> list[tuple[str, str]]:
        """Return the sandbox and name of each scheduled image, or layer of one, that this node lacks."""
        found = []
        for sandbox, names in self.scheduled.items():
            if (place := self.place(sandbox)) is None:
                continue
            for image in (place.image_dir / name for name in names):
                paths = missing_layers(image) if image.exists() else [image]
                found += [(sandbox, os.path.relpath(path, place.image_dir)) for path in paths]
        return list(dict.fromkeys(found))

    def layers_missing_from_new_images(self) -> list[tuple[str, str]]:
        """Return the sandbox and name of each layer that a recently delivered image lacks.

        A node may be down while a layer spreads. The release is not scheduled until it reports the image above.
        """
        found = {
            (sandbox, os.path.relpath(layer, place.image_dir))
            for sandbox, place in self.sandboxes.items()
            for name in self.receiver.recent(sandbox, AWAITED_FOR_S)
            for layer in missing_layers(place.image_dir / name)
        }
        return sorted(found)

    def report_change(self) -> None:
        """Signal that an image has arrived."""
        self.changed.set()
        self._reporter().look_at_images_soon()

    def report_deletion(self) -> None:
        self._reporter().look_at_images_soon()
