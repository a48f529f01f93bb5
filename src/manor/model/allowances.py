"""What a sandbox allows, or what a project needs it to allow, in the terms of `manor sandbox allow`."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from pathlib import PurePosixPath

import msgspec


class Allowances(msgspec.Struct, frozen=True, kw_only=True):
    """A limit of None is unlimited in a sandbox, and no requirement in a project."""

    ports: tuple[tuple[int, int], ...] = ()  # ranges that it may publish
    capabilities: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()
    readonly_paths: tuple[str, ...] = ()
    writable_paths: tuple[str, ...] = ()
    memory: int | None = None
    pids: int | None = None
    host_ports: tuple[int, ...] = ()  # of the nodes, that it may connect to
    host_network: bool = False
    direct_ports: bool = False
    set_id: bool = False

    def missing(self, needed: Allowances) -> Allowances:
        """Return the part of `needed` that this sandbox does not allow."""
        return Allowances(
            ports=tuple(span for span in needed.ports if subtract_ports([span], self.ports)),
            capabilities=tuple(name for name in needed.capabilities if name not in self.capabilities),
            networks=tuple(name for name in needed.networks if name not in self.networks),
            readonly_paths=_outside(needed.readonly_paths, (*self.readonly_paths, *self.writable_paths)),
            writable_paths=_outside(needed.writable_paths, self.writable_paths),
            memory=_above(needed.memory, self.memory),
            pids=_above(needed.pids, self.pids),
            host_ports=tuple(port for port in needed.host_ports if port not in self.host_ports),
            host_network=needed.host_network and not self.host_network,
            direct_ports=needed.direct_ports and not self.direct_ports,
            set_id=needed.set_id and not self.set_id,
        )

    def beyond(self, other: Allowances) -> Allowances:
        """Return what this sandbox allows and the other does not."""
        return msgspec.structs.replace(other.missing(self), ports=subtract_ports(self.ports, other.ports))

    def covers(self, needed: Allowances) -> bool:
        return self.missing(needed) == Allowances()

    def options(self) -> list[tuple[str, str]]:
        """Return the options of `manor sandbox allow` that grant this. A flag's value is empty."""
        return [
            *(("--port", format_ports(span)) for span in self.ports),
            *(("--capability", name) for name in self.capabilities),
            *(("--network", name) for name in self.networks),
            *(("--read-path", path) for path in self.readonly_paths),
            *(("--write-path", path) for path in self.writable_paths),
            *([("--memory", format_memory(self.memory))] if self.memory else ()),
            *([("--pids", str(self.pids))] if self.pids else ()),
            *(("--host-port", str(port)) for port in self.host_ports),
            *([("--host-network", "")] if self.host_network else ()),
            *([("--direct-ports", "")] if self.direct_ports else ()),
            *([("--set-id", "")] if self.set_id else ()),
        ]

    def command(self, role: str) -> str:
        words = (word for pair in self.options() for word in pair if word)
        return shlex.join(["manor", "sandbox", "allow", role, *words])


def subtract_ports(spans: Iterable[tuple[int, int]], removed: Iterable[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    for first, last in removed:
        parts = [part for low, high in spans for part in ((low, min(high, first - 1)), (max(low, last + 1), high))]
        spans = [(low, high) for low, high in parts if low <= high]
    return tuple(spans)


def format_ports(span: tuple[int, int]) -> str:
    return "-".join(map(str, dict.fromkeys(span)))


def format_memory(size: int) -> str:
    """Format a size exactly, in the largest unit that divides it."""
    units = (("Gi", 2**30), ("Mi", 2**20), ("Ki", 2**10), ("", 1))
    return next(f"{size // factor}{unit}" for unit, factor in units if size % factor == 0)


def _outside(paths: Iterable[str], trees: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(path for path in paths if not any(map(PurePosixPath(path).is_relative_to, trees)))


def _above(needed: int | None, limit: int | None) -> int | None:
    return needed if needed and limit and needed > limit else None
