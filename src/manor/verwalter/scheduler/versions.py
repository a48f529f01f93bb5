"""The order of versions, and what `runtime/ROLE/VERSION.yaml` says of one."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

_IS_VERSION: Final = re.compile(r"v[0-9]")


def version_key(name: str) -> list[tuple[int, int, str]]:
    """Sorts versions: `v2 < v10`, `v1 < v1.0`, `v0.9.4-dirty < v0.9.4-10-g93e889d-dirty`. A number is greater than a
    word; what is neither digit nor letter separates."""
    words = re.findall(r"[0-9]+|[A-Za-z]+", name.removeprefix("v"))
    return [(1, int(word), "") if word.isdigit() else (0, 0, word) for word in words]


class Needs(msgspec.Struct, frozen=True, kw_only=True):
    cpu: float | None = None
    memory: int | None = None


class Process(msgspec.Struct, frozen=True, kw_only=True):
    """A daemon or command of one version."""

    image: str
    config: str = ""  # in the image; `read_versions` fills in /config/NAME.yaml
    resources: Needs = Needs()


class Version(msgspec.Struct, frozen=True, kw_only=True):
    daemons: dict[str, Process] = {}
    commands: dict[str, Process] = {}

    @property
    def images(self) -> list[str]:
        return sorted({process.image for process in (*self.daemons.values(), *self.commands.values())})


@dataclass(frozen=True, slots=True)
class Versions:
    """What `runtime/ROLE` offers. Keys that do not look like versions are parameters of the role."""

    usable: dict[str, Version] = field(default_factory=dict)
    bad: dict[str, str] = field(default_factory=dict)  # version -> why not

    @property
    def newest_first(self) -> list[str]:
        return sorted(self.usable, key=lambda name: (version_key(name), name), reverse=True)


def read_versions(metadata: object) -> Versions:
    found = Versions()
    for name, value in sorted(metadata.items()) if isinstance(metadata, Mapping) else ():
        if _IS_VERSION.match(name):
            problem = version_problem(value)
            if problem is None:
                found.usable[name] = _complete(msgspec.convert(value or {}, Version))
            else:
                found.bad[name] = problem
    return found


def _complete(version: Version) -> Version:
    def with_config(processes: dict[str, Process]) -> dict[str, Process]:
        return {
            name: one if one.config else msgspec.structs.replace(one, config=f"/config/{name}.yaml")
            for name, one in processes.items()
        }

    return Version(daemons=with_config(version.daemons), commands=with_config(version.commands))


def version_problem(value: Any) -> str | None:
    """Why this is no metadata of a version; None if it is."""
    try:
        msgspec.convert(value or {}, Version)
    except msgspec.ValidationError as error:
        return str(error)
    return None
