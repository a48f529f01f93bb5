"""A role of manor.yaml: what to build and release. A Compose project is compiled to one."""

from __future__ import annotations

from typing import Final

import msgspec

FILE: Final = "manor.yaml"


class ProjectRole(msgspec.Struct, frozen=True, kw_only=True):
    """The image and release file of one role."""

    image: str  # a container of vagga.yaml, or the directory of an image
    release: str | None = None  # a file: daemons and commands, each with its `config`; default: every file in /config
    sandbox: str | None = None
    images: dict[str, str] = {}  # daemon or command -> its own image, instead of `image`
