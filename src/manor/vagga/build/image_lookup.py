"""Look up the image that matches a container's current configuration."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

import msgspec

from manor.vagga.build.cache_keys import Versions, digest
from manor.vagga.errors import NeedsBuild, PreparationError, UnknownVersion
from manor.vagga.id_ranges import Maps, maps_for
from manor.vagga.image_store.location import find_store
from manor.vagga.image_store.store import SHORT, Image, Store
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.project.config import build_order
from manor.vagga.project.loader import Project
from manor.vagga.warm_start.plan_cache import state
from manor.vagga.warm_start.runner import lock_in_use

if TYPE_CHECKING:
    from manor.vagga.warm_start.plan_cache import State


class Images:
    """The images of one project. The containers' option `layered` applies only `with_layers`."""

    def __init__(self, project: Project, *, with_layers: bool = False) -> None:
        self.project = project if with_layers else _without_layers(project)
        self.filled_now: set[str] = set()  # volumes whose init-command this process is running
        self._held: list[int] = []  # locks that protect found images from garbage collection
        settings = project.settings
        storage, cache = settings.directory("storage_dir"), settings.directory("cache_dir")
        self.store = Store(find_store(project.root), storage, cache, project.root)
        self.versions = Versions(self.project.containers, ProjectFiles(self.project.root))
        self._found: dict[str, Image | None] = {}

    def look_again(self) -> None:
        """Discard what is memoized about the project's files and images."""
        self.versions = self.versions.again()
        self.forget_images()

    def forget_images(self) -> None:
        """Discard the results of `find`, but not the containers' versions."""
        self._found = {}
        while self._held:
            os.close(self._held.pop())

    def maps(self, name: str) -> Maps:
        """Return a container's id maps for the calling user."""
        container = self.project.containers[name]
        return maps_for(container.uids, container.gids)

    def check_name(self, name: str) -> None:
        """Raise PreparationError if there is no such container."""
        if name not in self.project.containers:
            known = ", ".join(sorted(self.project.containers)) or "none"
            raise PreparationError(f"container `{name}` does not exist in vagga.yaml; known: {known}")

    def current(self, name: str) -> Image:
        """Return the image that `.vagga/NAME` points to, or raise NeedsBuild."""
        image = self.store.current(name)
        if image is None:
            raise NeedsBuild(f"container `{name}` was never built; build it with `vagga _build {name}`")
        return image

    def find(self, name: str) -> Image | None:
        """Return the up-to-date image, if there is one. Its dependencies must be up to date too."""
        if name not in self._found:
            self._found[name] = self._find(name)
        return self._found[name]

    def needs_build(self, name: str) -> bool:
        """Return whether there is no up-to-date image, or only a build can tell."""
        image = self.find(name)
        if image is None:
            return True
        steps = (step for step in self.project.containers[name].setup if step.remote)
        return any(step.may_be_outdated(self.versions.files, image.meta().state) for step in steps)

    def _find(self, name: str) -> Image | None:
        made_from = {}
        for _, other in self.project.containers[name].built_from():
            image = self.find(other)
            if image is None:
                return None
            made_from[other] = image.meta().identity
        try:
            image = self.store.find(name, image_key(self.maps(name), self.versions.version(name), made_from))
            if image is None or not self._is_usable(image):
                return None
            self._held.append(lock_in_use(str(image.last_use)))
            return image
        except (UnknownVersion, FileNotFoundError):
            return None

    def _is_usable(self, image: Image) -> bool:
        meta, store = image.meta(), self.store
        if not self.project.containers[image.name].layered:
            return not meta.below
        return all(
            (store.layers / name).is_dir() or (store.roots / name).is_dir() for name in (*meta.layers, *meta.below)
        )

    def why(self, name: str) -> str:
        """Say briefly why `find` has no result."""
        current = self.store.current(name)
        if current is None:
            return "it was never built"
        try:
            version = self.versions.version(name)
        except UnknownVersion as error:
            return str(error)
        meta = current.meta()
        if meta.version != version:
            return f"version {meta.version[:SHORT]} is built, {version[:SHORT]} is needed"
        return "the id map has changed" if meta.ids != self.maps(name).texts else "a dependency was rebuilt"

    def must_find(self, name: str) -> Image:
        """Return the image after a build."""
        image = self.find(name)
        if image is None:  # an input changed during the build
            image = self.current(name)
        return image


def examine_inputs(project: Project, found: Mapping[str, Image], *, with_layers: bool) -> dict[str, State] | None:
    """Look images up again, and return the paths that this has examined. None unless it finds the same ones."""
    images = Images(project, with_layers=with_layers)
    store = images.store
    needed = build_order(list(found), project.containers)
    if any(map(images.needs_build, needed)):
        return None
    if any(not image == images.find(name) == store.current(name) for name, image in found.items()):
        return None
    # The store is searched by names, each of which is an entry of one of these directories.
    searched = (project.root, store.versions, store.roots, store.layers, *(store.links / name for name in found))
    searched += tuple(images.must_find(name).directory for name in needed)
    return project.watched | images.versions.files.watched | {str(path): state(str(path)) for path in searched}


def _without_layers(project: Project) -> Project:
    whole = {
        name: msgspec.structs.replace(one, layered=False) for name, one in project.containers.items() if one.layered
    }
    return replace(project, containers=project.containers | whole) if whole else project


def image_key(maps: Maps, version: str, made_from: dict[str, str]) -> str:
    """Compute the key under which `.versions/` links to an image."""
    return digest([version, made_from, maps.texts])[:32]
