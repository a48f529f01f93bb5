"""Which variables a project refers to, and where each gets its value. It holds names and paths, never values."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final, TypeAlias

import msgspec

from manor.config.errors import Position

SHELL: Final = None

Sources: TypeAlias = tuple[Path | None, ...]  # an env file or SHELL, and then those whose other value it overrides


class Reference(msgspec.Struct, frozen=True, kw_only=True):
    """A use of a variable."""

    name: str
    sources: Sources  # empty if it is unset
    has_value: bool  # it is set, and is not empty where that counts as unset
    is_needed: bool  # without the variable, the result would differ
    at: Position | None = None  # of the text that it is substituted into
    service: str | None = None  # in whose definition it is written


class ServiceFiles(msgspec.Struct, frozen=True, kw_only=True):
    """What a service gets from its `env_file`."""

    sources: Mapping[str, Sources]  # by variable, except those that its `environment` sets
    own: frozenset[str]  # the variables of its `environment`
    missing: tuple[Path, ...]  # files with `required: false`
    files: tuple[Path, ...]  # those that were read
    empty: frozenset[str]  # those of `sources` whose value is empty


class VariableUsage(msgspec.Struct):
    """Filled while a project is loaded."""

    references: set[Reference] = set()
    # Each use of an unset variable that has no default, with its position and service.
    unset: list[tuple[str, Position, str | None]] = []
    files: list[Path] = []  # `.env` or its replacements, as far as they were read
    services: list[ServiceFiles] = []


def with_source(
    sources: Mapping[str, Sources], source: Path | None, values: Mapping[str, str], earlier: Mapping[str, str]
) -> dict[str, Sources]:
    """Return the sources after `values` have overridden the `earlier` ones. Repeating a value changes nothing."""
    changed = (name for name, value in values.items() if earlier.get(name) != value)
    return {**sources, **{name: (source, *sources.get(name, ())) for name in changed}}
