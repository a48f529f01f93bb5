"""The schema of vagga.yaml, and validation of references between containers and commands."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator, Mapping
from typing import Annotated, ClassVar, Final, Literal, TypeAlias

import msgspec

from manor.config.units import Check, Duration, Length, Pattern, Range
from manor.vagga.id_ranges import parse_ranges
from manor.vagga.inputs.path_rules import InsidePath
from manor.vagga.project.volumes import AnyVolume, Persistent
from manor.vagga.steps.registry import AnyStep
from manor.vagga.steps.step import Problems

Id: TypeAlias = Annotated[int, Range(0, 2**32 - 2)]
Port: TypeAlias = Annotated[int, Range(1, 65535)]
Path: TypeAlias = tuple[str | int, ...]

CMDLINE: Final = "$cmdline"
IMAGE_COMMAND: Final = "$image"  # as the first word of `run`: the entrypoint of an imported image
NETWORK: Final = ipaddress.IPv4Network("172.23.0.0/24")
BRIDGE: Final = ipaddress.IPv4Address("172.23.0.254")


def _id_range(value: str) -> str | None:
    try:
        parse_ranges([value])
    except ValueError as error:
        return str(error)
    return None


Name: TypeAlias = Annotated[
    str,
    Pattern("[A-Za-z0-9_][A-Za-z0-9._-]*", "a name has letters, digits, `.`, `-`, `_`, and begins with none of `.-`"),
]
IdRange: TypeAlias = Annotated[str, Check(_id_range)]


class Container(msgspec.Struct, frozen=True, kw_only=True):
    """A recipe for an image, and how commands run in it."""

    setup: tuple[AnyStep, ...] = ()
    environ: dict[str, str] = {}
    environ_file: InsidePath | None = None
    uids: tuple[IdRange, ...] = ("0-65535",)
    gids: tuple[IdRange, ...] = ("0-65535",)
    volumes: dict[InsidePath, AnyVolume] = {}
    auto_clean: bool = False
    default_shell: tuple[str, ...] = ("/bin/sh", "-c", CMDLINE, "--")
    layered: bool = False

    @property
    def is_derived(self) -> bool:
        return any(step.name == "Container" for step in self.setup[:1])

    def __problems__(self) -> Problems:
        for option, ranges in (("uids", self.uids), ("gids", self.gids)):
            if not any(first == 0 for first, _ in parse_ranges(ranges)):
                yield (option,), f"`{option}` lacks id 0, which is the calling user; begin with `0`"
        for number, step in enumerate(self.setup):
            if step.name == "Container" and any(earlier.layer for earlier in self.setup[:number]):
                yield (
                    ("setup", number),
                    "`!Container` replaces the root, so it comes first; use `!Build` to copy files from an image",
                )

    def built_from(self) -> Iterator[tuple[int, str]]:
        """The containers this one needs: (number of the step, name)."""
        for number, step in enumerate(self.setup):
            if step.needs_container is not None:
                yield number, step.needs_container


class Network(msgspec.Struct, frozen=True, kw_only=True):
    """A child's address in the private network of a `!Supervise`."""

    ip: str
    hostname: Annotated[str, Pattern("[A-Za-z0-9][A-Za-z0-9.-]*", "write letters, digits, `.` and `-`")] | None = None
    ports: dict[Port, Port] = {}

    def __problems__(self) -> Problems:
        try:
            address = ipaddress.IPv4Address(self.ip)
        except ValueError:
            yield ("ip",), f"`{self.ip}` is not a valid address; write one of {NETWORK}"
            return
        if address not in NETWORK or address in (NETWORK[0], NETWORK[-1], BRIDGE):
            yield ("ip",), f"`{self.ip}` cannot be a node; take one from {NETWORK[1]} to {NETWORK[-3]}"


class Command(msgspec.Struct, frozen=True, kw_only=True, tag="Command"):
    """A program to run in a container."""

    container: str
    run: Annotated[str | tuple[str, ...], Length(1)]
    description: str = ""
    also_called: tuple[Name, ...] = msgspec.field(name="aliases", default=())
    group: str = ""
    prerequisites: tuple[str, ...] = ()
    options: str | None = None
    tags: tuple[str, ...] = ()
    work_dir: str | None = None
    accepts_arguments: bool | None = None
    environ: dict[str, str] = {}
    volumes: dict[InsidePath, AnyVolume] = {}
    user_id: Id = 0
    group_id: Id = 0
    supplementary_gids: tuple[Id, ...] = ()
    external_user_id: Id | None = None
    isolate_network: bool = False
    write_mode: Literal["read-only", "transient-overlay"] = "read-only"
    pid1mode: Literal["wait", "wait-all-children"] = "wait"
    pass_tcp_socket: str | None = None
    network: Network | None = None
    interactive: bool = False

    @property
    def takes_arguments(self) -> bool:
        """Whether command-line arguments are passed to the program."""
        if self.options is not None:
            return False
        return self.accepts_arguments if self.accepts_arguments is not None else not isinstance(self.run, str)


class BridgeCommand(msgspec.Struct, frozen=True, kw_only=True, tag="BridgeCommand"):
    """A child that can reach all nodes, and partition their network with `vagga _network`."""

    container: str
    run: Annotated[str | tuple[str, ...], Length(1)]
    description: str = ""
    tags: tuple[str, ...] = ()
    prerequisites: tuple[str, ...] = ()
    work_dir: str | None = None
    environ: dict[str, str] = {}
    volumes: dict[InsidePath, AnyVolume] = {}


class Supervise(msgspec.Struct, frozen=True, kw_only=True, tag="Supervise"):
    """Several processes that run together."""

    unsupported: ClassVar[tuple[str, ...]] = ()

    children: Annotated[dict[Name, Command | BridgeCommand], Length(1)]
    mode: Literal["stop-on-failure", "wait-all-successful", "wait-all"] = "stop-on-failure"
    kill_unresponsive_after: Duration = 2.0
    description: str = ""
    also_called: tuple[Name, ...] = msgspec.field(name="aliases", default=())
    group: str = ""
    prerequisites: tuple[str, ...] = ()
    options: str | None = None
    tags: tuple[str, ...] = ()

    def __problems__(self) -> Problems:
        addresses: dict[str, str] = {}
        interactive = None
        for name, child in self.children.items():
            if not isinstance(child, Command):
                continue
            if child.interactive and interactive is not None:
                yield (
                    ("children", name),
                    f"`{interactive}` is interactive already; only one child can have the terminal",
                )
            interactive = name if child.interactive else interactive
            if child.network is not None and (other := addresses.setdefault(child.network.ip, name)) != name:
                yield (
                    ("children", name, "network"),
                    f"`{other}` has the address {child.network.ip} too; give each its own",
                )


AnyCommand: TypeAlias = Command | Supervise


def reference_problems(
    containers: Mapping[str, Container], commands: Mapping[str, AnyCommand]
) -> Iterator[tuple[Path, str]]:
    """Find undefined references and dependency cycles in the merged configuration."""
    for name, container in containers.items():
        for number, other in container.built_from():
            if other not in containers:
                at = ("containers", name, "setup", number)
                yield (
                    at,
                    f"container `{name}` is built from `{other}`, which does not exist; correct the name or add it",
                )
        for place, volume in container.volumes.items():
            if isinstance(volume, Persistent) and volume.init_command is not None:
                yield from _init_problems(("containers", name, "volumes", place), volume, commands, containers)
    for name, command in commands.items():
        for place, volume in command.volumes.items() if isinstance(command, Command) else ():
            if isinstance(volume, Persistent) and volume.init_command is not None:
                yield from _init_problems(("commands", name, "volumes", place), volume, commands, containers)
    reported: set[str] = set()
    for name in containers:
        circle = _find_cycle(name, containers)
        if circle and not reported & set(circle):
            reported |= set(circle)
            way = " -> ".join([*circle, circle[0]])
            yield ("containers", circle[0], "setup"), f"cyclic dependency: {way}; remove one of these steps"


def _init_problems(
    at: Path, volume: Persistent, commands: Mapping[str, AnyCommand], containers: Mapping[str, Container]
) -> Iterator[tuple[Path, str]]:
    command = commands.get(volume.init_command or "")
    if not isinstance(command, Command):
        yield at, f"the init-command `{volume.init_command}` is not a `!Command`; name one"
        return
    inherited = containers[command.container].volumes if command.container in containers else {}
    used = {**inherited, **command.volumes}.values()
    if not any(isinstance(other, Persistent) and other.name == volume.name for other in used):
        yield (
            at,
            f"the init-command `{volume.init_command}` does not use the volume `{volume.name}`; add it there",
        )


def _find_cycle(start: str, containers: Mapping[str, Container]) -> list[str] | None:
    """Return a dependency cycle through `start`, if there is one."""
    trail: list[str] = []
    done: set[str] = set()

    def visit(name: str) -> list[str] | None:
        if name not in containers or name in done:
            return None
        trail.append(name)
        for _, other in containers[name].built_from():
            if other == start:
                return list(trail)
            if other not in trail and (found := visit(other)):
                return found
        trail.pop()
        done.add(name)
        return None

    return visit(start)


def build_order(wanted: list[str], containers: Mapping[str, Container]) -> list[str]:
    """Sort containers and their dependencies topologically."""
    order: list[str] = []

    def visit(name: str) -> None:
        if name not in order:
            for _, other in containers[name].built_from():
                visit(other)
            order.append(name)

    for name in wanted:
        visit(name)
    return order
