"""Write native config files. PyYAML quotes every value, so a user's text cannot become syntax."""

from __future__ import annotations

import io
from typing import Any

import yaml
from msgspec import Struct


class Tagged(Struct, frozen=True):
    """A YAML value with a tag: `!Tag value`."""

    tag: str
    value: Any


def given(options: dict[str, Any]) -> dict[str, Any]:
    """Leave out options that are None or an empty collection."""
    return {name: value for name, value in options.items() if value not in (None, [], {})}


def dump(document: Any) -> str:
    return yaml.dump(document, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=1 << 30)


def scalars_as_text(value: Any) -> Any:
    """Return a value with each scalar but None as the text that `dump` writes. A release stores its role that way."""
    if isinstance(value, dict):
        return {scalars_as_text(key): scalars_as_text(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [scalars_as_text(item) for item in value]
    return None if value is None else _Dumper(io.StringIO()).represent_data(value).value


class _Dumper(yaml.SafeDumper):
    def ignore_aliases(self, data: Any) -> bool:
        return True

    def represent_data(self, data: Any) -> yaml.Node:
        if isinstance(data, Tagged):
            node = self.represent_data(data.value)
            node.tag = f"!{data.tag}"
            return node
        if isinstance(data, str):
            style = None
            if not data.replace("\n", "").isprintable():
                style = '"'
            elif "\n" in data:
                style = "|"
            return self.represent_scalar("tag:yaml.org,2002:str", str(data), style)
        plain = next((kind for kind in (bool, int, float, dict) if isinstance(data, kind)), None)
        return super().represent_data(plain(data) if plain else data)
