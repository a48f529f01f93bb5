"""Versions: what was asked for, as a chain of digests over the steps, so that every beginning of a setup has its own.

h0 = H(format, uids, gids)      hi = H(h(i-1), name of step i, what counts of it, version of the container it takes)
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from manor.vagga.errors import UnknownVersion
from manor.vagga.id_ranges import parse_ranges
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.project.config import Container
from manor.vagga.steps.step import CacheInputs, Step

FORMAT: Final = "vagga image 2"  # changes when the meaning of a step changes


class RecipeStep(msgspec.Struct, frozen=True):
    """One step of a recipe, as recipe.json beside an image keeps it."""

    step: str
    title: str
    counts: CacheInputs
    version: str


class Versions:
    """The versions of a project's containers, each computed once: one object sees the project as it was at one time."""

    def __init__(self, containers: Mapping[str, Container], files: ProjectFiles) -> None:
        self.files = files
        self._containers = containers
        self._known: dict[str, list[RecipeStep] | UnknownVersion] = {}

    def again(self) -> Versions:
        """The same containers, with the project as it is now."""
        return Versions(self._containers, ProjectFiles(self.files.root))

    def version(self, name: str) -> str:
        """64 hex digits. UnknownVersion when a file it depends on does not exist (yet)."""
        recipe = self.recipe(name)
        return recipe[-1].version if recipe else self.begin(name)

    def recipe(self, name: str) -> list[RecipeStep]:
        """The steps with what counts of them."""
        known = self._known.get(name)
        if known is None:
            steps: list[RecipeStep] = []
            try:
                for step in self._containers[name].setup:
                    steps.append(self.count(steps[-1].version if steps else self.begin(name), step))
                known = steps
            except UnknownVersion as error:
                known = error
            self._known[name] = known
        if isinstance(known, UnknownVersion):
            raise known
        return known

    def begin(self, name: str) -> str:
        """Before the first step: ranges as asked for, not as mapped."""
        container = self._containers[name]
        return digest([FORMAT, parse_ranges(container.uids), parse_ranges(container.gids)])

    def count(self, before: str, step: Step) -> RecipeStep:
        """One step after what came before."""
        counts = step.counts(self.files)
        other = step.needs_container
        version = digest([before, step.name, counts, other and self.version(other)])
        return RecipeStep(step.name, step.title, counts, version)


def digest(value: Any) -> str:
    """SHA-256 over plain data, in a form where every part tells its kind and length."""
    return hashlib.sha256(msgspec.msgpack.encode(value, order="deterministic")).hexdigest()
