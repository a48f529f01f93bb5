"""URL routing: the route table and its lookup. No I/O.

A pattern is a path whose components may be `{name}` (one component) and whose last one may be `{name*}` (the rest).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, TypeAlias
from urllib.parse import unquote

from manor.http.formats import Format, split_suffix
from manor.http.message import Request

Handler: TypeAlias = Callable[[Request], Any | Awaitable[Any]]


class Suffixes(Enum):
    """How a path with an unknown suffix is handled."""

    JSON = "the same as none"
    NOT_FOUND = "no such path"


@dataclass(frozen=True, slots=True)
class Route:
    """The handler of one method and path pattern.

    `access` lists permissions, any of which suffices: (v)iew, (o)perate, (d)eploy, (a)dmin, (c)luster key.
    `-` is public. A blocking handler runs in a thread. `changes` is false for a read-only POST.

    A token that is limited to projects changes something only through a route with a `scope`, which raises
    HttpProblem if the request reaches beyond them. It runs before the handler, and so before any forwarding.
    """

    method: str
    pattern: str
    handler: Handler
    access: str = "v"
    body_bytes_max: int | None = None
    # Without `json_body`, the body is read as bytes, whatever its content type.
    json_body: bool = True
    blocking: bool = False
    changes: bool = True
    # Without `audited`, a change is left out of the audit log.
    audited: bool = True
    scope: Callable[[Request], None] | None = None

    def __post_init__(self) -> None:
        assert self.access == "-" or (self.access and set(self.access) <= set("vodac")), self.access
        assert self.pattern.startswith("/"), self.pattern


@dataclass(frozen=True, slots=True)
class RouteMatch:
    """The routes of a path by method, with the path's parameters and requested format."""

    routes: Mapping[str, Route]
    path: str
    parameters: Mapping[str, str]
    format: Format


class RouteTable:
    """All routes of a service. Literal components win over parameters."""

    def __init__(self) -> None:
        self._literal: dict[str, dict[str, Route]] = {}
        self._patterns: list[tuple[tuple[str, ...], dict[str, Route]]] = []

    def add(self, route: Route) -> None:
        methods = self._methods(route.pattern)
        assert route.method not in methods, f"{route.method} {route.pattern} is here already"
        methods[route.method] = route

    def find(self, path: str, formats: Collection[Format], suffixes: Suffixes) -> RouteMatch | None:
        """Look up a raw (still percent-encoded) path: first without a suffix that names a format, then as it is."""
        asked = split_suffix(path, formats)
        if asked is not None:
            found = self._find(asked[0], asked[1])
            if found is not None:
                return found
        found = self._find(path, Format.JSON)
        if found is None and asked is None and suffixes is Suffixes.JSON and "." in path.rpartition("/")[2]:
            found = self._find(path.rpartition(".")[0], Format.JSON)
        return found

    def _find(self, path: str, format_: Format) -> RouteMatch | None:
        if "%" not in path and path in self._literal:
            return RouteMatch(self._literal[path], path, {}, format_)
        components = _decoded(path)
        if components is None:
            return None
        decoded = "/".join(components)
        literal = self._literal.get(decoded)
        if literal is not None:
            return RouteMatch(literal, decoded, {}, format_)
        for pattern, routes in self._patterns:
            parameters = _match(pattern, components)
            if parameters is not None:
                return RouteMatch(routes, decoded, parameters, format_)
        return None

    def _methods(self, pattern: str) -> dict[str, Route]:
        if "{" not in pattern:
            return self._literal.setdefault(pattern, {})
        components = tuple(pattern.split("/"))
        for known, routes in self._patterns:
            if known == components:
                return routes
        self._patterns.append((components, {}))
        self._patterns.sort(key=lambda entry: [_vagueness(component) for component in entry[0]])
        return self._methods(pattern)


def allowed_methods(routes: Iterable[str]) -> str:
    """The value of `Allow`."""
    methods = set(routes)
    if "GET" in methods:
        methods.add("HEAD")
    return ", ".join(sorted(methods))


def _decoded(path: str) -> list[str] | None:
    """Decode the components of a path; None for invalid UTF-8 or path traversal."""
    try:
        components = [unquote(component, errors="strict") for component in path.split("/")]
    except UnicodeDecodeError:
        return None
    if any("/" in c or "\0" in c or c in (".", "..") for c in components):
        return None
    return components


def _vagueness(component: str) -> int:
    return 2 if component.endswith("*}") else 1 if component.startswith("{") else 0


def _match(pattern: tuple[str, ...], components: list[str]) -> dict[str, str] | None:
    parameters: dict[str, str] = {}
    for place, wanted in enumerate(pattern):
        if wanted.endswith("*}"):
            rest = "/".join(components[place:])
            return parameters | {wanted[1:-2]: rest} if rest else None
        if place >= len(components):
            return None
        if wanted.startswith("{"):
            if not components[place]:
                return None
            parameters[wanted[1:-1]] = components[place]
        elif wanted != components[place]:
            return None
    return parameters if len(components) == len(pattern) else None
