"""Merge a Compose file into an earlier one, or a service into the one that it extends."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any, Final

from msgspec import Struct

from manor.deploy.compose.parser.model import UserMap

RESET: Final = object()  # `!reset`: removes the earlier value

_COMMANDS: Final = ("command", "entrypoint", "test", "before-deploy", "restore")  # the last two are in `x-manor`


class Override(Struct, frozen=True):
    """`!override`: replaces the earlier value instead of merging with it."""

    value: Any


def merge(base: Any, later: Any, key: str = "") -> Any:
    """Return a merged copy without markers. Mappings merge by key, lists are joined, and other values replaced."""
    if isinstance(later, Override):
        return merge(None, later.value, key)
    if isinstance(later, dict):
        merged = type(later)(base if isinstance(base, dict) else {})
        if key == "logging" and merged.get("driver", later.get("driver")) != later.get("driver", merged.get("driver")):
            merged.clear()  # another driver has other options
        for name, value in later.items():
            earlier = merged.pop(name, None)  # so that the key has its latest position
            if value is not RESET:
                has_meaning = name in _COMMANDS or not isinstance(later, UserMap)  # `x-manor` is read as one
                merged[name] = merge(earlier, value, name if has_meaning else "")
        return merged
    if isinstance(later, list) and key not in _COMMANDS:
        items = [*(base if isinstance(base, list) else ()), *(merge(None, item) for item in later)]
        return list({_identity(key, item): item for item in items}.values())
    return base if later is None and isinstance(base, dict) else later


def _identity(key: str, item: Any) -> Hashable:
    """Return the key by which a later list item replaces an earlier one."""
    if isinstance(item, dict):
        if key == "ports":
            return item.get("host_ip", "0.0.0.0"), item.get("published"), item["target"], item.get("protocol", "tcp")
        if key in ("volumes", "devices", "secrets", "configs") and item.keys() & {"source", "target"}:
            return str(item.get("target") or f"/{item.get('source')}").removeprefix("/run/secrets")
    return repr(item)
