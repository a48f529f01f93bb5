"""Write native config files. PyYAML quotes every value, so a user's text cannot become syntax."""

from __future__ import annotations

import io
from typing import Any

import yaml
from msgspec import NODEFAULT, Struct

from manor.host.lithos_files.container import ImagePath, Readonly


class Tagged(Struct, frozen=True):
    """A YAML value with a tag: `!Tag value`."""

    tag: str
    value: Any


def as_document(value: Any) -> Any:
    """Return structs as the loader reads them: with dashes and tags, and without options that are default or empty.

    A struct's `key_order` names the fields that come first, and `written_as` the attribute that stands for all of it.
    """
    if isinstance(value, dict):
        return {key: as_document(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [as_document(item) for item in value]
    if isinstance(value, Tagged) or not isinstance(value, Struct):
        return value
    tag = value.__struct_config__.tag
    if content := "path" if isinstance(value, ImagePath | Readonly) else getattr(value, "written_as", None):
        return Tagged(str(tag), getattr(value, content))
    defaults = dict(zip(reversed(value.__struct_fields__), reversed(value.__struct_defaults__), strict=False))
    options = {}
    for name in dict.fromkeys(getattr(value, "key_order", ()) + value.__struct_fields__):
        item, default = getattr(value, name), defaults.get(name, NODEFAULT)
        if default is NODEFAULT or item not in (default, [], {}):
            options[name.replace("_", "-")] = as_document(item)
    return options if tag is None else Tagged(str(tag), options)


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
        if isinstance(data, Struct):
            return self.represent_data(as_document(data))
        if isinstance(data, str):
            style = None
            if not data.replace("\n", "").isprintable():
                style = '"'
            elif "\n" in data:
                style = "|"
            return self.represent_scalar("tag:yaml.org,2002:str", str(data), style)
        plain = next((kind for kind in (bool, int, float, dict) if isinstance(data, kind)), None)
        return super().represent_data(plain(data) if plain else data)
