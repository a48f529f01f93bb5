"""Find each `x-manor` that has no effect, because it is misplaced or misspelled.

Compose accepts any key that starts with `x-` at any depth, so the schema cannot report these.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, TypeAlias

from manor.config.errors import Position, dotted, shortened
from manor.config.nodes import Mapping, Node, Scalar, Sequence

EXTENSION: Final = "x-manor"
SIMILARITY_MIN: Final = 0.8  # one wrong letter in `manor`, or two that are swapped

_WITH_OPTION: Final = re.compile(r"x[-_]manor[-_.].+")  # such as `x-manor.schedule`

_Path: TypeAlias = tuple[str | int, ...]


def find_stray_extensions(document: Node, *, is_included: bool = False) -> Iterator[tuple[Position, str, str]]:
    """Yield the position, cause and remedy of each. Anchors in other extensions count where they are used."""
    suspects = [entry for entry in _entries(document, ()) if _is_suspect(*entry, is_included=is_included)]
    used = set(_nodes_with_effect(document)) if suspects else set()
    for path, key, value in suspects:
        own_keys = [inner for inner, _ in value.entries] if isinstance(value, Mapping) else []
        is_template = _is_other_extension(key.text) or any(map(_is_other_extension, map(str, path)))
        if not is_template or used.isdisjoint([value, *own_keys]):
            yield key.at, *_describe(path, key.text)


def _entries(node: Node, path: _Path) -> Iterator[tuple[_Path, Scalar, Node]]:
    """Yield every key with its mapping's path and its value. The content of an `x-manor` has checks of its own."""
    if isinstance(node, Sequence):
        for index, item in enumerate(node.items):
            yield from _entries(item, (*path, index))
    elif isinstance(node, Mapping):
        for key, value in node.entries:
            yield path, key, value
            if key.text != EXTENSION:
                yield from _entries(value, (*path, key.text))


def _nodes_with_effect(node: Node) -> Iterator[Node]:
    yield node
    if isinstance(node, Sequence):
        for item in node.items:
            yield from _nodes_with_effect(item)
    elif isinstance(node, Mapping):
        for key, value in node.entries:
            if not _is_other_extension(key.text):
                yield key
                yield from _nodes_with_effect(value)


def _is_other_extension(key: str) -> bool:
    return key.startswith("x-") and key != EXTENSION


def _is_place_of_extension(path: _Path) -> bool:
    return not path or (len(path) == 2 and path[0] in ("services", "volumes"))


def _is_suspect(path: _Path, key: Scalar, value: Node, *, is_included: bool) -> bool:
    if key.text == EXTENSION:
        return not _is_place_of_extension(path) or (is_included and not path)
    if _WITH_OPTION.fullmatch(key.text):
        return True
    if not key.text.startswith(("x", "X")) or not isinstance(value, Mapping):
        return False
    from difflib import SequenceMatcher

    name = key.text[1:80].lower().strip("-_. ")
    return SequenceMatcher(None, name, "manor").ratio() >= SIMILARITY_MIN


def _describe(path: _Path, key: str) -> tuple[str, str]:
    if key != EXTENSION:
        return (
            f"`{shortened(key)}` is ignored",
            "write `x-manor` with its keys below it, or choose a name that is less like it",
        )
    if not path:
        return "the top-level `x-manor` of an included file is ignored", "move it to the project's own file"
    if path[0] == "services" and path[2:3] == ("volumes",):
        return "`x-manor` is ignored on a mount", "list its path in `files` or `data` of a top-level `x-manor`"
    if len(path) > 2 and _is_place_of_extension(path[:2]):
        return f"`x-manor` is ignored in `{dotted(path)}`", f"put it directly in `{dotted(path[:2])}`"
    return f"`x-manor` is ignored in `{dotted(path)}`", "put it on a service, on a volume or at the top level"
