"""The entries of manor.yaml: where a project is deployed to, and the roles that are built and released."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from manor.config.units import Pattern

FILE: Final = "manor.yaml"

Name = Annotated[str, Pattern("[a-z0-9][a-z0-9_-]*", "write lowercase letters, digits, `-` and `_`")]


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """One deployment of a project, such as production. Each field stands for the option of the same name."""

    project: Name | None = None
    files: tuple[str, ...] = ()
    env_files: tuple[str, ...] = ()
    profiles: tuple[str, ...] = ()
    cluster: str | None = None


class ProjectRole(msgspec.Struct, frozen=True, kw_only=True):
    """The image and release file of one role. A Compose project is compiled to one."""

    image: str  # a container of vagga.yaml, or the directory of an image
    release: str | None = None  # a file: daemons and commands, each with its `config`; default: every file in /config
    sandbox: str | None = None
    images: dict[str, str] = {}  # daemon or command -> its own image, instead of `image`
