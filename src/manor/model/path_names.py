"""Validate the names that become paths (images, sandboxes, roles, versions), and escape paths in manifests."""

from __future__ import annotations

import re
from typing import Final

from manor.model.delivery_errors import BadUsage

COMPONENT: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")
ROLE: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}")
VERSION: Final = re.compile(r"v[0-9][A-Za-z0-9_.-]{0,126}")
ID: Final = re.compile(r"[0-9a-f]{64}")
LEVELS_MAX: Final = 16

_ESCAPED: Final = re.compile(rb"%([0-9A-F]{2})")
_NEEDS_ESCAPE: Final = re.compile(rb"[^\x21-\x24\x26-\x7e]")
_BAD_COMPONENTS: Final = frozenset((b"", b".", b".."))


def check_image_name(name: str, levels: int | None = None) -> None:
    """Raise BadUsage unless the name has `levels` plain components (by default, up to 16)."""
    components = name.split("/")
    if len(components) > LEVELS_MAX or not all(COMPONENT.fullmatch(component) for component in components):
        raise BadUsage(f"`{_short(name)}` is not a valid image name; use letters, digits, `_`, `.` and `-`")
    if levels is not None and len(components) != levels:
        raise BadUsage(f"`{_short(name)}` has {len(components)} components; this sandbox's images have {levels}")


def check_sandbox_name(name: str) -> None:
    if not COMPONENT.fullmatch(name):
        raise BadUsage(f"`{_short(name)}` is not a valid sandbox name; use letters, digits, `_`, `.` and `-`")


def check_role_version(role: str, version: str) -> None:
    if not ROLE.fullmatch(role):
        raise BadUsage(f"`{_short(role)}` is not a valid role name; use up to 63 letters, digits, `_`, `.` and `-`")
    if not VERSION.fullmatch(version):
        raise BadUsage(f"`{_short(version)}` is not a valid version; start with `v` and a digit, as in `v1.2`")


def check_id(id_: str) -> None:
    if not ID.fullmatch(id_):
        raise BadUsage(f"`{_short(id_)}` is not a valid id; expected 64 hexadecimal digits")


def flat(name: str) -> str:
    """Turn an image name into a file name; `+` cannot occur in an image name."""
    return name.replace("/", "+")


def escape_path(path: bytes) -> bytes:
    return _NEEDS_ESCAPE.sub(lambda match: b"%%%02X" % match[0][0], path) if _NEEDS_ESCAPE.search(path) else path


def unescape_path(text: bytes) -> bytes:
    return _ESCAPED.sub(lambda match: bytes([int(match[1], 16)]), text) if b"%" in text else text


def is_relative_path(path: bytes) -> bool:
    """Whether the path is normalised and stays inside its directory."""
    return b"\0" not in path and _BAD_COMPONENTS.isdisjoint(path.split(b"/"))


def _short(text: str) -> str:
    printable = text.encode("unicode_escape", "backslashreplace").decode("ascii")
    return printable if len(printable) <= 60 else printable[:57] + "..."
