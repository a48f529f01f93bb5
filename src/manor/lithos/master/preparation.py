"""Prepare the images that the service map announces, while the instances that they replace still run."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.host.kernel.timed_wait import wait_at_most
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.image_delivery.layers import missing_layers
from manor.lithos.instance.host import Host
from manor.lithos.instance.image_layers import prepared_layers, resolve_image
from manor.lithos.instance.own_ids import allocate_range
from manor.lithos.log import log
from manor.lithos.master.service_map import CachedServiceMap
from manor.lithos.validation.resolve import image_name_problem

ARRIVAL_POLL_S: Final = 0.5


class ImagePreparer:
    """Builds their attribute layers, in the given sandboxes."""

    def __init__(self, host: Host, services: CachedServiceMap, sandboxes: Mapping[str, SandboxConfig]) -> None:
        self._host, self._services, self._sandboxes = host, services, sandboxes
        self._done: set[str] = set()
        self.changed = asyncio.Event()  # the service map may have

    @property
    def prepared(self) -> list[str]:
        """`SANDBOX/IMAGE` of each announced image that needs no more work. A failure is left to its start to report."""
        return sorted(self._done)

    def announced(self) -> Iterator[tuple[str, Path]]:
        for sandbox, images in self._services.read().upcoming_images.items():
            if (limits := self._sandboxes.get(sandbox)) is not None:
                valid = (image for image in images if image_name_problem(image, limits.image_dir_levels) is None)
                yield from ((f"{sandbox}/{image}", Path(limits.image_dir, image)) for image in valid)

    async def run(self, in_thread: Callable[[Callable[[], None]], Awaitable[None]], done: Callable[[], None]) -> None:
        """Run until cancelled, calling `done` after each pass."""
        while True:
            self.changed.clear()
            images = dict(self.announced())
            self._done &= images.keys()
            for name, image in images.items():
                if name not in self._done and image.is_dir() and not missing_layers(image):
                    await in_thread(partial(self._prepare, name.partition("/")[0], image))
                    self._done.add(name)
            done()
            await wait_at_most(self.changed, ARRIVAL_POLL_S if images.keys() - self._done else None)

    def _prepare(self, sandbox: str, image: Path) -> None:
        places = self._host.places
        try:
            if self._sandboxes[sandbox].own_ids:
                first_id = allocate_range(places.id_ranges, self._host.config.id_pool, sandbox)
                with prepared_layers(places.layers, resolve_image(image), first_id):
                    log.info("Prepared the image %s", image)
        except (ManorError, OSError) as error:
            log.warning("cannot prepare the image %s: %s", image, error)
