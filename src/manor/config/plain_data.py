"""Convert nodes to plain Python values where no struct gives a type, by YAML 1.2's core schema.

Plain scalars: `true` and `false`; `null`, `~` and nothing; integers in base 10, `0o` and `0x`; floats, finite. All
else is text, and so is everything in quotes.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from typing import Any, Final

from manor.config.errors import shortened
from manor.config.nodes import Broken, Mapping, Node, Scalar, Sequence

BOOLEANS: Final = {"true": True, "True": True, "TRUE": True, "false": False, "False": False, "FALSE": False}
CAPITALIZED_NULLS: Final = ("Null", "NULL")

_INTEGER: Final = re.compile(r"[-+]?[0-9]+")
_OCTAL: Final = re.compile(r"0o[0-7]+")
_HEXADECIMAL: Final = re.compile(r"0x[0-9a-fA-F]+")
_FLOAT: Final = re.compile(r"[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:[eE][-+]?[0-9]+)?")
_NOT_FINITE: Final = re.compile(r"[-+]?\.(?:inf|Inf|INF)|\.(?:nan|NaN|NAN)")
# Numbers that lose their spelling, and may be a version (3.10), a zip code (01234) or a commit (1234e56).
_LOSSY: Final = re.compile(r"[0-9]+\.[0-9]+0|0[0-9]+(?:\.[0-9]+)?|[0-9]{2,}e[0-9]+|\+[0-9]+")
_DIGITS_MAX: Final = 400  # int() takes quadratic time on longer input

ValueErrors = list[tuple[Node, str, str]]  # where, what is wrong, class of problem


def core_value(node: Node, trouble: ValueErrors, *, typed: bool = True, tags_allowed: bool = False) -> Any:
    """Convert a node, collecting errors in `trouble`. In untyped mode every scalar except null is a string."""
    if type(node) is Broken:
        return None
    if node.tag is not None and not tags_allowed:
        trouble.append((node, f"tag `{shortened(node.tag)}` in plain data; leave it out", "BadYamlValue"))
        return None
    if isinstance(node, Mapping):
        values: dict[str, Any] = {}
        for key, value in node.entries:
            if typed and key.null:
                trouble.append((key, "a key is missing; write `name: value`", "BadYamlKey"))
            else:
                values[key.text] = core_value(value, trouble, typed=typed, tags_allowed=tags_allowed)
        return values
    if isinstance(node, Sequence):
        return [core_value(item, trouble, typed=typed, tags_allowed=tags_allowed) for item in node.items]
    assert isinstance(node, Scalar)
    if node.null:
        return None
    if not typed or not node.plain:
        return node.text
    return _core_scalar(node, trouble)


def ambiguous_scalars(node: Node) -> Iterator[tuple[Scalar, str]]:
    """Yield the unquoted scalars that may have been meant as another type, each with a warning."""
    if isinstance(node, Mapping):
        for _, value in node.entries:
            yield from ambiguous_scalars(value)
    elif isinstance(node, Sequence):
        for item in node.items:
            yield from ambiguous_scalars(item)
    elif isinstance(node, Scalar) and node.plain and len(text := node.text) <= _DIGITS_MAX:
        if _LOSSY.fullmatch(text):
            number = _core_scalar(node, [])
            yield node, f'`{text}` is read as the number {number}; write `"{text}"` for a string, or `{number}`'
        elif (text in BOOLEANS or text in CAPITALIZED_NULLS) and not text.islower():
            yield node, f'`{text}` is read as a string here; write `{text.lower()}`, or `"{text}"` for a string'


def _core_scalar(node: Scalar, trouble: ValueErrors) -> Any:
    text = node.text
    if text == "true" or text == "false":
        return text == "true"
    if text[0] not in "+-.0123456789":
        return text
    if _NOT_FINITE.fullmatch(text):
        trouble.append((node, f"`{text}` cannot be represented in JSON; write a finite one", "NanOrInfinity"))
        return None
    number: int | float
    if _INTEGER.fullmatch(text) or _OCTAL.fullmatch(text) or _HEXADECIMAL.fullmatch(text):
        base = 8 if text.startswith("0o") else 16 if text.startswith("0x") else 10
        number = int(text, base) if len(text) <= _DIGITS_MAX else 2**64
        if not -(2**63) <= number < 2**64:
            what = f"`{shortened(text, 40)}` does not fit 64 bits; put it in quotes to pass it on as text"
            trouble.append((node, what, "Float"))
        return number
    if _FLOAT.fullmatch(text):
        number = float(text)
        if not math.isfinite(number):
            what = f"`{shortened(text, 40)}` is too large for a number; put it in quotes to pass it on as text"
            trouble.append((node, what, "NanOrInfinity"))
        return number
    return text
