"""Id maps of user namespaces, and subordinate id ranges. Sources: user_namespaces(7), subuid(5)."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from msgspec import Struct

from manor.host.kernel import user_namespaces

SUBUID: Final = Path("/etc/subuid")
SUBGID: Final = Path("/etc/subgid")


class IdRange(Struct, frozen=True):
    """`count` ids from `inside` on are the ids from `outside` on in the parent namespace."""

    inside: int
    outside: int
    count: int


IdMap = tuple[IdRange, ...]


class SubordinateRange(Struct, frozen=True):
    """Ids that a line of /etc/subuid or /etc/subgid leaves to a user."""

    first: int
    count: int


class BadSubordinateFile(ValueError):
    """/etc/subuid or /etc/subgid is invalid."""


class IdNotMapped(LookupError):
    """An id is not covered by the map."""


class TooFewIds(ValueError):
    """Fewer host ids are available than were requested."""

    def __init__(self, wanted: int, available: int) -> None:
        super().__init__(f"{wanted} ids are wanted and {available} are available")
        self.wanted = wanted
        self.available = available


def to_outside(id_map: IdMap, inside: int) -> int:
    """The id of the parent namespace; raises IdNotMapped."""
    for part in id_map:
        if part.inside <= inside < part.inside + part.count:
            return part.outside + inside - part.inside
    raise IdNotMapped(f"id {inside} has no counterpart outside")


def to_inside(id_map: IdMap, outside: int) -> int:
    """The id as the namespace sees it; raises IdNotMapped."""
    for part in id_map:
        if part.outside <= outside < part.outside + part.count:
            return part.inside + outside - part.outside
    raise IdNotMapped(f"id {outside} has no counterpart inside")


def pair(inside: Iterable[tuple[int, int]], outside: Iterable[tuple[int, int]]) -> IdMap:
    """Match ranges (first, count) in order, until every id inside has one outside; raises TooFewIds."""
    wanted, available = [r for r in inside if r[1]], [r for r in outside if r[1]]
    enough = sum(count for _, count in available)
    needed = sum(count for _, count in wanted)
    if enough < needed:
        raise TooFewIds(needed, enough)
    result: list[IdRange] = []
    spare = iter(available)
    first_outside, left = 0, 0
    for first_inside, count in wanted:
        while count:
            if not left:
                first_outside, left = next(spare)
            taken = min(count, left)
            result.append(IdRange(first_inside, first_outside, taken))
            first_inside, count = first_inside + taken, count - taken
            first_outside, left = first_outside + taken, left - taken
    return tuple(result)


def subordinate_ranges(user: str, *, file: Path = SUBUID, own_id: int | None = None) -> tuple[SubordinateRange, ...]:
    """The user's ranges in the file's order; `user` is a name, or the decimal uid of somebody without one.

    Raises:
        FileNotFoundError: there is no such file.
        BadSubordinateFile: a malformed line, a count of 0, or a range of this user that holds `own_id`.
    """
    result = []
    for number, line in enumerate(file.read_text().splitlines(), start=1):
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        owner, found = _parse_subordinate(line, f"{file}:{number}:1")
        if owner != user:
            continue
        if own_id is not None and found.first <= own_id < found.first + found.count:
            raise BadSubordinateFile(
                f"{file}:{number}:1: the range holds {own_id}, the user's own id; choose one that begins above it"
            )
        result.append(found)
    return tuple(result)


def _parse_subordinate(line: str, at: str) -> tuple[str, SubordinateRange]:
    owner, *numbers = line.strip().split(":")
    if not owner or len(numbers) != 2 or not all(n.isascii() and n.isdigit() for n in numbers):
        raise BadSubordinateFile(f"{at}: malformed line `{line}`; write `NAME:FIRST:COUNT`")
    first, count = map(int, numbers)
    if count == 0:
        raise BadSubordinateFile(f"{at}: a range of 0 ids; give a count such as 65536, or remove the line")
    return owner, SubordinateRange(first, count)


def parse_map(text: str) -> IdMap:
    """/proc/PID/uid_map or gid_map, seen from the reader's namespace."""
    return tuple(IdRange(*map(int, line.split())) for line in text.splitlines() if line.strip())


def read_maps(pid: int | str = "self") -> tuple[IdMap, IdMap]:
    """The maps of users and of groups that a process's user namespace has."""
    users, groups = (Path(f"/proc/{pid}/{kind}_map").read_text() for kind in ("uid", "gid"))
    return parse_map(users), parse_map(groups)


def format_map(id_map: IdMap) -> str:
    """The inverse of `parse_map`."""
    return "".join(f"{part.inside} {part.outside} {part.count}\n" for part in id_map)


def apply_maps(pid: int, uid_map: IdMap, gid_map: IdMap) -> None:
    """Call `user_namespaces.write_maps` with parsed maps."""
    user_namespaces.write_maps(pid, (format_map(uid_map), format_map(gid_map)))
