"""Find the images that a project's tags stand for now, where its `pull_policy` or `build.pull` asks for that."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

import msgspec

from manor.config.errors import ManorError
from manor.deploy.compose.pull_policy import tag_period
from manor.deploy.compose.service import Service
from manor.deploy.compose.steps import BaseStep, DockerfileStep, image_sources
from manor.host.kernel.files import write_whole
from manor.vagga.errors import PreparationError
from manor.vagga.image_store.location import create_compose_store, find_store
from manor.vagga.inputs.image_digests import PulledImage, find_pin

_FILE: Final = ".tags.json"


class _Lookup(msgspec.Struct, frozen=True):
    image: PulledImage
    at: float


class CurrentTags:
    """Lookups in registries, which a checkout remembers in its store. Their code is imported only when one is due."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._began = time.time()
        self._lookups: dict[str, _Lookup] = {}
        # The file is only a cache.
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            self._lookups = msgspec.json.decode((find_store(root) / _FILE).read_bytes(), type=dict[str, _Lookup])

    def pull_problem(self, image: str, architecture: str | None = None) -> str | None:
        """Return why the registry does not serve an image, or None."""
        reference = f"docker://{image}"
        try:
            if f"{reference} {architecture}" not in self._lookups:
                self._look_up(reference, architecture)
        except ManorError as error:
            return str(error)
        return None

    def pins(
        self,
        service: Service,
        step: BaseStep,
        running: Collection[PulledImage] = (),
        builder_architecture: str | None = None,
    ) -> Iterator[PulledImage]:
        """Yield the images for the step of a service's base container. Failures are errors of the service.

        A remembered image that differs from the `running` one may be the older of them, so the registry decides.
        """
        is_built_by_another = isinstance(step, DockerfileStep) and service.spec.build is None
        if is_built_by_another:
            return
        period = tag_period(service)
        if period is None:
            return
        key = ("build", "pull") if service.spec.build else ("pull_policy",)
        for reference, architecture in image_sources(step, self._root, builder_architecture):
            if not reference.startswith("docker://") or "@" in reference:
                continue
            in_use = find_pin(running, reference, architecture)
            last = self._lookups.get(f"{reference} {architecture}")
            is_settled = last is not None and (in_use is None or in_use.id == last.image.id)
            oldest_usable = self._began - period if is_settled else self._began
            if last is not None and oldest_usable <= last.at <= time.time():
                yield last.image
            elif image := self._look_up_for(service, key, reference, architecture):
                yield image

    def _look_up_for(
        self, service: Service, key: tuple[str, ...], reference: str, architecture: str | None
    ) -> PulledImage | None:
        name = reference.removeprefix("docker://")
        try:
            return self._look_up(reference, architecture)
        except ManorError as error:
            service.error(key, f"cannot look for a newer {name}: {error}; `--pull missing` keeps the one in use")
            return None

    def _look_up(self, reference: str, architecture: str | None) -> PulledImage:
        from manor.vagga.inputs.downloads import retrying_pull
        from manor.vagga.inputs.registry_tags import resolve_tag

        image = retrying_pull(lambda: resolve_tag(reference, architecture))
        self._lookups[f"{reference} {architecture}"] = _Lookup(image, time.time())
        # The build reports a store that it cannot use.
        with contextlib.suppress(PreparationError):
            write_whole(create_compose_store(self._root) / _FILE, msgspec.json.encode(self._lookups), mode=0o600)
        return image
