"""YAML nodes (scalar, sequence, mapping) with their source positions.

Nodes are shared: an alias is the same object again, a merged mapping holds the entries of its source. Nobody changes
a node once it is composed.
"""

from __future__ import annotations

from typing import Final, TypeAlias

from manor.config.errors import Position

Entry: TypeAlias = "tuple[Scalar, Node]"

CHARACTERS_OF_A_VALUE: Final = 64  # longer strings count as several nodes, to bound alias expansion


class Node:
    """A YAML node. `size` and `height` are its node count and depth with aliases expanded."""

    __slots__ = ("column", "file", "line", "tag")

    size = 1
    height = 0

    def __init__(self, file: str, line: int, column: int, tag: str | None) -> None:
        self.file = file
        self.line = line  # from 1
        self.column = column
        self.tag = tag  # `!Name` as written, `tag:yaml.org,2002:str` for `!!str`, None without

    @property
    def at(self) -> Position:
        return Position(self.file, self.line, self.column)


class Scalar(Node):
    """A scalar. `null` is true if it is unquoted and empty, `~` or `null`."""

    __slots__ = ("null", "plain", "size", "text")

    def __init__(self, file: str, line: int, column: int, tag: str | None, text: str, plain: bool) -> None:
        self.file = file
        self.line = line
        self.column = column
        self.tag = tag
        self.text = text
        self.size = 1 + len(text) // CHARACTERS_OF_A_VALUE
        self.plain = plain
        self.null = plain and text in ("", "~", "null")


class Sequence(Node):
    """A list."""

    __slots__ = ("height", "items", "size")

    def __init__(self, file: str, line: int, column: int, tag: str | None, items: list[Node]) -> None:
        super().__init__(file, line, column, tag)
        self.items = items
        self.size = 1
        self.height = 1


class Mapping(Node):
    """Pairs in file order. The first `own` are explicit; the rest were merged by `<<`, highest priority first."""

    __slots__ = ("entries", "height", "own", "size")

    def __init__(self, file: str, line: int, column: int, tag: str | None, entries: list[Entry]) -> None:
        super().__init__(file, line, column, tag)
        self.entries = entries
        self.own = len(entries)
        self.size = 1
        self.height = 1


class Broken(Node):
    """A placeholder for a node whose error was reported, so that loading can continue."""

    __slots__ = ()


def untagged(node: Node) -> Node:
    """The same value without its tag, once the tag has been understood."""
    if isinstance(node, Scalar):
        return Scalar(node.file, node.line, node.column, None, node.text, node.plain)
    if isinstance(node, Sequence):
        return Sequence(node.file, node.line, node.column, None, node.items)
    if isinstance(node, Mapping):
        copy = Mapping(node.file, node.line, node.column, None, node.entries)
        copy.own = node.own
        return copy
    return node


def option_name(key: str) -> str:
    """`-` and `_` are the same character in the name of an option."""
    return key.replace("_", "-")
