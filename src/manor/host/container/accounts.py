"""Look up users and groups in a container's /etc/passwd and /etc/group."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from manor.config.errors import ManorError
from manor.host.kernel import rooted_paths

GROUPS_MAX: Final = 62
DATABASE_BYTES_MAX: Final = 16 << 20

Locate = Callable[[Path, str], tuple[Path, str]]  # finds the layer of a root that has a path


class UnknownAccount(ManorError):
    """A user or group name is not in the image."""


class Account(NamedTuple):
    """The numeric identity and home directory of an image's user."""

    uid: int
    gid: int
    groups: list[int]
    home: str


def in_one_tree(root: Path, path: str) -> tuple[Path, str]:
    return root, path


def find_account(root: Path, text: str | None, locate: Locate = in_one_tree) -> Account:
    """Resolve `USER[:GROUP]`, names or numbers. With an explicit group there are no supplementary ones."""
    user, _, group = (text or "").partition(":")
    user = "0" if user in ("", "root") else user
    entry = next((row for row in _database(root, "passwd", 6, locate) if user in (row[0], row[2])), None)
    if entry is None and not user.isdecimal():
        raise UnknownAccount(f"the image's user `{user}` is not in its /etc/passwd; add it, or use a numeric USER")
    name, _, uid, gid, _, home, *_ = entry or ["", "", user, "0", "", "/"]
    groups = _database(root, "group", 4, locate)
    if group:
        gid = next((row[2] for row in groups if row[0] == group), "0" if group == "root" else group)
    if not gid.isdecimal():
        raise UnknownAccount(f"the image's group `{gid}` is not in its /etc/group; add it, or use a number")
    more = {int(row[2]) for row in groups if name and not group and name in row[3].split(",")} - {int(gid)}
    return Account(int(uid), int(gid), sorted(more)[:GROUPS_MAX], home or "/")


def _database(root: Path, name: str, columns: int, locate: Locate) -> list[list[str]]:
    try:
        text = rooted_paths.read_inside(*locate(root, f"/etc/{name}"), DATABASE_BYTES_MAX).decode(errors="replace")
    except OSError:
        return []
    return [row for line in text.splitlines() if len(row := line.split(":")) >= columns and row[2].isdecimal()]
