"""Field types shared by the config formats: names, ranges, paths, id maps and addresses."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Sequence
from typing import Annotated, Final

import msgspec

from manor.config.units import Check, Duration, Parse, Pattern, Range
from manor.host.kernel.id_map import IdRange
from manor.model.names import is_plain_name

OptionPath = tuple[str | int, ...]

# --- names ------------------------------------------------------------------------------------------------------------

COMMAND_PREFIX: Final = "cmd."


def is_process_name(name: str) -> bool:
    return is_plain_name(name) and not name.startswith(COMMAND_PREFIX)


class InstanceName(msgspec.Struct, frozen=True, order=True):
    """The name of an instance, `SANDBOX/PROCESS.INDEX`.

    For a command, PROCESS is `cmd.NAME` and INDEX the pid of its lithos_cmd.
    """

    sandbox: str
    process: str
    index: int

    def __str__(self) -> str:
        return f"{self.sandbox}/{self.process}.{self.index}"

    def container_id(self, now: float) -> str:
        """Return a unique id for a container that starts at `now`, in seconds since boot."""
        return f"{self.sandbox}+{self.process}.{self.index}+{int(now * 1000)}"

    @property
    def cgroup(self) -> str:
        return f"{self.sandbox}:{self.process}.{self.index}.scope"

    @property
    def entry(self) -> str:
        """The processes-file entry this is an instance of, as `after` names it: SANDBOX/PROCESS."""
        return f"{self.sandbox}/{self.process}"

    @property
    def is_command(self) -> bool:
        return self.process.startswith(COMMAND_PREFIX)

    @classmethod
    def parse(cls, text: str) -> InstanceName:
        """Parse `SANDBOX/PROCESS.INDEX`. Raises ValueError when the text is no instance name."""
        sandbox, slash, rest = text.partition("/")
        process, dot, index = rest.rpartition(".")
        legal = is_plain_name(sandbox) and is_plain_name(process.removeprefix(COMMAND_PREFIX))
        if not (slash and dot and legal and index.isascii() and index.isdecimal()):
            raise ValueError(f"`{text}` is not an instance name; it looks like `shop/web.0`")
        return cls(sandbox, process, int(index))


# --- numbers, times, paths --------------------------------------------------------------------------------------------

ID_MAX: Final = 2**32 - 2  # the kernel keeps (uid_t) -1 for "no change"
NO_LIMIT: Final = 2**63 - 1

PlainAbsolute = Annotated[str, Pattern(r"/(?!(?:.*/)?\.\.(?:/|$))[^\0\n]*", "write an absolute path without `..`")]
Timeout = Annotated[Duration, Range(0, 86400)]

_SPAN: Final = re.compile(r"(\d{1,10})(?:-(\d{1,10}))?")


class Span(msgspec.Struct, frozen=True, order=True):
    """Whole numbers from low to high, both included."""

    low: int
    high: int

    def __str__(self) -> str:
        return str(self.low) if self.low == self.high else f"{self.low}-{self.high}"

    def __contains__(self, number: object) -> bool:
        return isinstance(number, int) and self.low <= number <= self.high


def span_up_to(largest: int) -> Parse:
    """Return a parser of `N` and `A-B` that accepts numbers up to `largest`."""

    def parse(text: str) -> Span:
        found = _SPAN.fullmatch(text.strip())
        if found is None:
            raise ValueError(f'not a range: "{text[:80]}"; write a number or two such as `1000-1999`')
        low, high = int(found[1]), int(found[2] or found[1])
        if low > high:
            raise ValueError(f"the range `{low}-{high}` runs backwards; write `{high}-{low}`")
        if high > largest:
            raise ValueError(f"{high} is above the maximum {largest}; write a smaller number")
        return Span(low, high)

    return Parse(parse)


Id = Annotated[int, Range(0, ID_MAX)]
IdRanges = tuple[Annotated[Span, span_up_to(ID_MAX)], ...]
PortRanges = tuple[Annotated[Span, span_up_to(65535)], ...]


def contains(spans: Iterable[Span], number: int) -> bool:
    return any(number in span for span in spans)


def shown(spans: Sequence[Span]) -> str:
    return ", ".join(map(str, spans)) or "none"


def normal(path: str) -> str:
    """Return an absolute path without doubled, trailing or single-dot components."""
    return "/" + "/".join(part for part in path.split("/") if part not in ("", "."))


def is_below(path: str, directory: str) -> bool:
    """Return whether the path is the directory or is inside it. Both must be normalised."""
    return directory == "/" or path == directory or path.startswith(directory + "/")


def _ip_address_problem(text: str) -> str | None:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return f'not an IP address: "{text[:80]}"; write one such as 10.0.0.5'
    return None


IpAddress = Annotated[str, Check(_ip_address_problem)]

HOST_GATEWAY: Final = "host-gateway"  # stands for the address at which a container reaches its machine
HostAddress = Annotated[str, Check(lambda text: None if text == HOST_GATEWAY else _ip_address_problem(text))]

# --- id maps ----------------------------------------------------------------------------------------------------------


class IdMapEntry(msgspec.Struct, frozen=True, kw_only=True):
    """One line of a uid_map or gid_map."""

    inside: Id
    outside: Id
    count: Annotated[int, Range(1, ID_MAX + 1)]

    def to_range(self) -> IdRange:
        return IdRange(inside=self.inside, outside=self.outside, count=self.count)


def id_map_problems(name: str, entries: Sequence[IdMapEntry]) -> Iterable[tuple[OptionPath, str]]:
    """Check an id map for overflow, and for overlapping ranges on either side."""
    for index, entry in enumerate(entries):
        for side in ("inside", "outside"):
            start = getattr(entry, side)
            if start + entry.count > ID_MAX + 1:
                yield (name, index), f"`{side}` + `count` is {start + entry.count}; it must stay below {ID_MAX + 1}"
            for earlier in entries[:index]:
                other = getattr(earlier, side)
                if start < other + earlier.count and other < start + entry.count:
                    yield (name, index), f"`{side}` overlaps an earlier range of the map; make the ranges disjoint"
