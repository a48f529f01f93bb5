"""Combinators that turn YAML nodes into validated, interpolated values. `schema.py` is written with them.

A reader raises ValueError for an invalid node. The enclosing mapping or list records the error, leaves the value out
and continues.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

import msgspec
from msgspec.structs import replace

from manor.config.errors import Position, shortened
from manor.config.expansion import ExpansionBudget
from manor.config.nodes import Broken, Mapping, Node, Scalar, Sequence, untagged
from manor.config.plain_data import BOOLEANS, core_value
from manor.config.read_context import found, shown_tag
from manor.deploy.compose.parser.interpolation import interpolate
from manor.deploy.compose.parser.merge import RESET, Override
from manor.deploy.compose.parser.model import (
    Data,
    Diagnostics,
    FileSource,
    Located,
    UserMap,
    advise_setting,
    from_disk,
    located,
)
from manor.deploy.compose.parser.variable_usage import Reference, Sources, VariableUsage

INVALID: Final = object()
ITEMS_MAX: Final = 70_000  # in one list, with port ranges expanded


class Scope(msgspec.Struct, frozen=True):
    """What a file's values are resolved against."""

    directory: Path
    variables: dict[str, str]
    diagnostics: Diagnostics
    env_files: list[Path] = msgspec.field(default_factory=list)  # those read so far; shared by a project's scopes
    sources: dict[str, Sources] = msgspec.field(default_factory=dict)  # of `variables`
    usage: VariableUsage = msgspec.field(default_factory=VariableUsage)  # shared too
    service: str | None = None  # that is being read
    budget: ExpansionBudget = msgspec.field(default_factory=ExpansionBudget)  # shared too
    file_source: FileSource = from_disk

    def use(self, name: str) -> str | None:
        """Return a variable's value, and record that the project needs it."""
        value = self.variables.get(name)
        at = name.at if isinstance(name, Located) else None
        self.record_use(name, has_value=bool(value), is_needed=bool(value), at=at)
        return value

    def record_use(self, name: str, *, has_value: bool, is_needed: bool, at: Position | None = None) -> None:
        sources = self.sources.get(name, ())
        self.usage.references.add(
            Reference(name=name, sources=sources, has_value=has_value, is_needed=is_needed, at=at, service=self.service)
        )

    def advise_setting(self, name: str) -> str:
        return advise_setting(name, self.file_source, self.variables, "in .env or in the environment")

    def absolute(self, path: str) -> str:
        if path == "~" or path.startswith("~/"):
            path = self.variables.get("HOME", "~") + path[1:]
        return os.path.normpath(self.directory / path)


Reader: TypeAlias = Callable[[Node, Scope], Any]


def read(reader: Reader, node: Node, scope: Scope) -> Any:
    """Apply a reader; on an error, record it and return INVALID."""
    try:
        if isinstance(node, Broken):
            return INVALID
        if node.tag == "!reset":
            return RESET
        if node.tag == "!override":
            return Override(reader(untagged(node), scope))
        if node.tag == "tag:yaml.org,2002:str" and isinstance(node, Scalar):
            node = Scalar(node.file, node.line, node.column, None, node.text, plain=False)
        elif node.tag and not node.tag.startswith("tag:yaml.org,"):
            raise ValueError(f"unknown tag `{shown_tag(node.tag)}`; quote a value that starts with `!`")
        return reader(node, scope)
    except ValueError as error:
        scope.diagnostics.error(node.at, str(error))
        return INVALID


def is_null(node: Node) -> bool:
    return isinstance(node, Scalar) and node.null


def text(node: Node, scope: Scope) -> Located:
    """Read any scalar, as it was written."""
    if not isinstance(node, Scalar) or node.null:
        hint = ", in quotes if it contains `: `" if isinstance(node, Mapping) else ""
        raise ValueError(f"found {found(node)}; write a string{hint}")
    value = interpolate(
        node.text,
        scope.variables,
        lambda name: scope.usage.unset.append((name, node.at, scope.service)),
        on_use=partial(scope.record_use, at=node.at),
        advise=scope.advise_setting,
    )
    scope.budget.spend(node.at, characters=len(value), values=1 + node.text.count("$"))  # each use is recorded
    if "\0" in value:
        raise ValueError("the value contains a NUL character; remove it")
    written = node.text.replace("$$", "$")
    return located(value, node.at, literal=value == written, written=written)


def string(node: Node, scope: Scope) -> Located:
    """Read a scalar that YAML reads as a string."""
    if isinstance(node, Scalar) and isinstance(_typed(node), int | float):
        raise ValueError(f'Compose requires a string here; write `"{shortened(node.text)}"`')
    return text(node, scope)


def path(node: Node, scope: Scope) -> Located:
    absolute = scope.absolute(text(node, scope))
    scope.budget.spend(node.at, characters=len(absolute))
    return located(absolute, node.at)


def anything(node: Node, scope: Scope) -> Any:
    """Read a value without a schema, such as an extension's."""
    if isinstance(node, Mapping):
        return mapping_of(anything)(node, scope)
    if isinstance(node, Sequence):
        return list_of(anything)(node, scope)
    assert isinstance(node, Scalar)
    value = _typed(node)
    return text(node, scope) if isinstance(value, str) else value


def _typed(node: Scalar) -> Any:
    return BOOLEANS[node.text] if node.plain and node.text in BOOLEANS else core_value(node, [], tags_allowed=True)


def converted(reader: Reader, convert: Callable[[Any], Any]) -> Reader:
    return lambda node, scope: convert(reader(node, scope))


def nullable(reader: Reader) -> Reader:
    return lambda node, scope: None if is_null(node) else reader(node, scope)


def one_of(*choices: str) -> Reader:
    def check(value: str) -> str:
        if value not in choices:
            raise ValueError(f"unknown value `{shortened(value)}`; {suggest(value, choices)}")
        return value

    return converted(text, check)


def short_or(short: Reader, long: Reader) -> Reader:
    """Return a reader that reads a scalar with `short`, and a collection with `long`."""
    return lambda node, scope: (short if isinstance(node, Scalar) else long)(node, scope)


def list_or(as_list: Reader, otherwise: Reader) -> Reader:
    return lambda node, scope: (as_list if isinstance(node, Sequence) else otherwise)(node, scope)


def list_of(item: Reader, *, flatten: bool = False) -> Reader:
    def read_list(node: Node, scope: Scope) -> list[Any]:
        if not isinstance(node, Sequence):
            raise ValueError(f"found {found(node)}; write a list")
        values: list[Any] = []
        for child in node.items:
            value = read(item, child, scope)
            value = value.value if isinstance(value, Override) else value
            if value is not INVALID and value is not RESET:
                entries = value if flatten and isinstance(value, list) else [value]
                values += [_placed(entry, child) for entry in entries]
            if len(values) > ITEMS_MAX:
                raise ValueError(f"the list has more than {ITEMS_MAX:,} items; shorten it")
        return values

    return read_list


def _placed(value: Any, node: Node) -> Any:
    """Give the expansion of a short form the position of that short form."""
    if isinstance(value, dict) and isinstance(node, Scalar):
        return {located(key, node.at): inner for key, inner in value.items()}
    return value


def one_or_list(item: Reader) -> Reader:
    return list_or(list_of(item), converted(item, lambda value: value if value is INVALID else [value]))


def mapping_of(value_reader: Reader, *, are_services: bool = False) -> Reader:
    def read_mapping(node: Node, scope: Scope) -> UserMap:
        values = UserMap()
        for key, child in _entries(node):
            value = read(value_reader, child, replace(scope, service=key.text) if are_services else scope)
            if value is not INVALID:
                values[located(key.text, key.at)] = value
        return values

    return read_mapping


def assignments(without_value: str | None) -> Reader:
    """Return a reader for a mapping, or a list of `NAME=value`."""

    def split(item: Located) -> tuple[str, str | None]:
        name, equals, value = item.partition("=")
        return located(name, item.at), located(value, item.at, literal=item.literal) if equals else without_value

    return list_or(
        converted(list_of(converted(string, split)), UserMap),
        mapping_of(lambda node, scope: without_value if is_null(node) else text(node, scope)),
    )


def fields(readers: dict[str, Reader], *, required: str = "") -> Reader:
    """Return a reader for a mapping with known keys, and extensions.

    A key of `readers` may list several names, separated by spaces.
    """
    known = {name: reader for names, reader in readers.items() for name in names.split()}

    def read_fields(node: Node, scope: Scope) -> Any:
        values: Data = {}
        for key, child in _entries(node):
            reader = known.get(key.text, anything if key.text.startswith("x-") else None)
            if reader is None:
                scope.diagnostics.error(key.at, f"unknown key `{shortened(key.text)}`; {suggest(key.text, known)}")
            else:
                values[located(key.text, key.at)] = read(reader, child, scope)
        for name in required.split():
            if values.get(name) is INVALID:
                return INVALID
            if values.get(name, RESET) is RESET or isinstance(values[name], Override):
                raise ValueError(f"`{name}` is required here; add it, without a tag")
        return {key: value for key, value in values.items() if value is not INVALID}

    return read_fields


def _entries(node: Node) -> list[tuple[Scalar, Node]]:
    if not isinstance(node, Mapping):
        raise ValueError(f"found {found(node)}; write a mapping (`key: value`)")
    return node.entries


def suggest(word: str, known: Iterable[str]) -> str:
    import difflib

    names = sorted(known)
    if near := difflib.get_close_matches(word[:80], names, n=1):
        return f"did you mean `{near[0]}`?"
    return f"use one of {', '.join(names)}" if len(names) <= 12 else "check its spelling and indentation"
