"""File modes in config files, by one rule in all tools.

`0o755` and `0755` are octal. Bare digits are written both ways in the field: `755` as for chmod, `493` or `420` as in
JSON and Kubernetes. Nearly always only one reading gives sensible permissions, and that one is used.
"""

from __future__ import annotations

import re
import stat
from typing import Final

MODE_MAX: Final = 0o7777
_OCTAL_DIGITS: Final = re.compile("[0-7]+")


def read_digits(digits: str, *, prefer_octal: bool) -> int:
    """Return the mode for digits without a base prefix. `prefer_octal` decides if both readings are equally likely."""
    decimal = int(digits)
    if not _OCTAL_DIGITS.fullmatch(digits):
        if not _is_sensible(decimal) and (prefer_octal or digits.startswith("0")):
            raise ValueError(f'not a mode: "{digits}"; write octal digits such as `0o644`')
        return decimal
    octal = int(digits, 8)
    if digits.startswith("0") or _is_common(octal):
        return octal
    if _is_sensible(octal) != _is_sensible(decimal):
        return octal if _is_sensible(octal) else decimal
    return octal if prefer_octal else decimal


def ambiguity_warning(text: str, mode: int) -> str | None:
    """Say how `text` was read, if it could have meant something else."""
    if not re.fullmatch("[1-9][0-9]+", text) or mode > MODE_MAX:
        return None
    if not _OCTAL_DIGITS.fullmatch(text) and _is_sensible(mode):
        return None
    permissions = stat.filemode(mode)[1:]
    return f"mode `{text}` is ambiguous and was read as {permissions}; write `0o{mode:o}` if that is what you mean"


def _is_sensible(mode: int) -> bool:
    """The owner can read, and nobody has a permission that the owner lacks."""
    owner, group, others = mode >> 6 & 7, mode >> 3 & 7, mode & 7
    return mode <= MODE_MAX and owner >= 4 and not (group | others) & ~owner


def _is_common(mode: int) -> bool:
    """Permissions shrink from owner to group to others, and whoever has any can read."""
    group, others = mode >> 3 & 7, mode & 7
    return _is_sensible(mode) and not others & ~group and all(bits == 0 or bits >= 4 for bits in (group, others))
