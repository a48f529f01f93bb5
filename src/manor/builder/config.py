"""/etc/manor/builds.yaml: the limits of builds on this node."""

from __future__ import annotations

import ipaddress
from typing import Annotated

import msgspec

from manor.config.units import Check, Range, Size


def _network_problem(text: str) -> str | None:
    try:
        ipaddress.IPv4Network(text)
    except ValueError:
        return f"`{text}` is not an IPv4 network; write one such as `10.1.2.0/24`"
    return None


class BuildConfig(msgspec.Struct, frozen=True, kw_only=True):
    cpu_percent: Annotated[int, Range(1, 100)] = 75  # of the node, for all builds together
    memory_percent: Annotated[int, Range(1, 100)] = 50
    disk: Annotated[Size, Range(64 << 20)] = 20 << 30  # for each project
    cache_size: Annotated[Size, Range(0)] = 20 << 30  # for the projects that are not building
    allow_networks: tuple[Annotated[str, Check(_network_problem)], ...] = ()
