"""Read package manifests and lock files leniently. Only syntax errors are reported; the rest is for their own tools."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Iterator
from typing import Any

from manor.vagga.errors import ConfigurationError


def parse_json(text: str, file: str) -> dict[str, Any]:
    try:
        return table(json.loads(text))
    except json.JSONDecodeError as error:
        raise ConfigurationError(f"{file}:{error.lineno}:{error.colno}: {error.msg}; correct the JSON syntax") from None
    except RecursionError:
        raise ConfigurationError(f"{file}:1:1: the JSON is nested too deeply; flatten it") from None


def parse_toml(text: str, file: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        cause, _, where = str(error).partition(" (at ")
        line, column = re.findall("[0-9]+", where) or (text.count("\n") + 1, 1)
        raise ConfigurationError(f"{file}:{line}:{column}: {cause}; correct the TOML syntax") from None


def table(document: Any, *keys: str) -> dict[str, Any]:
    """Return a nested table; empty if it is missing or malformed, which the installer will report."""
    for key in keys:
        document = document.get(key) if isinstance(document, dict) else None
    return document if isinstance(document, dict) else {}


def tables(value: Any) -> Iterator[dict[str, Any]]:
    """Yield every table in a value, at any depth."""
    return (item for item in _walk(value) if isinstance(item, dict))


def strings(value: Any) -> Iterator[str]:
    """Yield every string in a value, at any depth, but no keys."""
    return (item for item in _walk(value) if isinstance(item, str))


def _walk(value: Any) -> Iterator[Any]:
    pending = [value]
    while pending:
        yield (item := pending.pop())
        pending += reversed(item.values()) if isinstance(item, dict) else item[::-1] if isinstance(item, list) else ()
