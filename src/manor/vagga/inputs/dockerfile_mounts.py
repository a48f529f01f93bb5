"""Read the options of `RUN --mount` as BuildKit does, into the one spelling that every buildah understands."""

from __future__ import annotations

import csv
import posixpath
from typing import Final

from manor.vagga.errors import ConfigurationError

_ALIASES: Final = {"src": "source", "dst": "target", "destination": "target", "readonly": "ro", "readwrite": "rw"}
_OPTIONS: Final = {
    "bind": ("source", "from", "rw"),
    "cache": ("id", "sharing", "source", "from", "mode", "uid", "gid", "ro"),
    "tmpfs": ("size", "ro"),
    "secret": ("id", "env", "required", "mode", "uid", "gid"),
    "ssh": ("id", "required", "mode", "uid", "gid"),
}
_KNOWN: Final = frozenset(name for names in _OPTIONS.values() for name in names)


class BadMount(ConfigurationError):
    """The message lacks its position."""


def mount_options(text: str) -> dict[str, str]:
    """Options that mean nothing for the type are dropped, as by Docker. Those that only buildah has stay."""
    options = {"type": "bind"}
    for option in next(csv.reader([text]), []):
        name, _, value = option.partition("=")
        name = _ALIASES.get(name.lower(), name.lower() if len(name) > 1 else name)  # buildah has `z`, `Z` and `U`
        is_true = value.lower() not in ("0", "f", "false")
        if name in ("ro", "rw"):
            options = {key: options[key] for key in options if key not in ("ro", "rw")}
            options["ro" if is_true == (name == "ro") else "rw"] = ""
        elif name == "required":
            options[name] = str(is_true).lower()
        else:
            options[name] = value.lower() if name in ("type", "sharing") else value
    if (kind := options["type"]) not in _OPTIONS:
        raise BadMount(f"`{kind}` is not a type of mount; write one of {', '.join(_OPTIONS)}")
    if kind == "secret":
        options["id"] = options.get("source") or options.get("id") or posixpath.basename(options.get("target", ""))
        if not options["id"]:
            raise BadMount("the mount names no secret; add `id=NAME`")
    if options.get("sharing") == "private":  # builds of one Dockerfile take turns anyway
        options["sharing"] = "locked"
    kept = (name for name in options if name in _OPTIONS[kind] or name not in _KNOWN)
    return {"tmpfs-size" if name == "size" else name: options[name] for name in kept}
