"""/etc/manor/builds.yaml: the limits of builds on this node."""

from __future__ import annotations

import ipaddress
from typing import Annotated, Final

import msgspec

from manor.config.units import Check, Range, Size

_GIB: Final = 1 << 30
_DEFAULT_BYTES_MAX: Final = 20 * _GIB


def _network_problem(text: str) -> str | None:
    try:
        ipaddress.IPv4Network(text)
    except ValueError:
        return f"`{text}` is not an IPv4 network; write one such as `10.1.2.0/24`"
    return None


class BuildConfig(msgspec.Struct, frozen=True, kw_only=True):
    cpu_percent: Annotated[int, Range(1, 100)] = 75  # of the node, for all builds together
    memory_percent: Annotated[int, Range(1, 100)] = 50
    swap_percent: Annotated[int, Range(0, 100)] = 50
    disk: Annotated[Size, Range(64 << 20)] | None = None  # for each project
    cache_size: Annotated[Size, Range(0)] | None = None  # for the projects that are not building
    allow_networks: tuple[Annotated[str, Check(_network_problem)], ...] = ()

    def project_bytes(self, filesystem_bytes: int) -> int:
        """Return the size of a project's build disk.

        The default is in whole GiB: another size empties the cache, and some filesystems report a varying total.
        """
        half = max(filesystem_bytes // 2 // _GIB, 1) * _GIB
        return min(half, _DEFAULT_BYTES_MAX) if self.disk is None else self.disk

    def idle_bytes(self, filesystem_bytes: int) -> int:
        return min(filesystem_bytes // 5, _DEFAULT_BYTES_MAX) if self.cache_size is None else self.cache_size
