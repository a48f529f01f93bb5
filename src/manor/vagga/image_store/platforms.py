"""The platforms of images, spelled and matched as by containerd, and so by Docker.

An architecture is a text such as `amd64`. It names a CPU variant only if that is not the default, as in `amd64/v3`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from typing import Final

import msgspec

ARCHITECTURES: Final = {
    "x86_64": "amd64",
    "x86-64": "amd64",
    "aarch64": "arm64",
    "i386": "386",
    "i686": "386",
    "armhf": "arm",
    "armv7l": "arm",
    "armel": "arm/v6",
}
_DEFAULT_VARIANTS: Final = {"amd64": "v1", "arm64": "v8", "arm": "v7"}


class Platform(msgspec.Struct, frozen=True):
    """As an index lists it."""

    os: str = ""
    architecture: str = ""
    variant: str = ""


def host_architecture() -> str:
    """Return this machine's architecture as images name it."""
    return normalize_architecture(os.uname().machine)


def normalize_architecture(name: str, variant: str = "") -> str:
    name = ARCHITECTURES.get(name.lower(), name.lower())
    variant = re.sub(r"^v?([0-9]+)(\.0)?$", r"v\1", variant.lower())
    if "/" in name or name == "386" or variant in ("", _DEFAULT_VARIANTS.get(name)):
        return name
    return f"{name}/{variant}"


def parse_platform(text: str) -> str | None:
    """Return the architecture of `linux/ARCH[/VARIANT]` or `ARCH`. None for any other text."""
    found = re.fullmatch(r"(?:linux/([\w-]+)(?:/([\w.]+))?|(?!linux$)([\w-]+))", text.lower())
    return normalize_architecture(found[1] or found[3], found[2] or "") if found else None


def without_variant(architecture: str) -> str:
    return architecture.partition("/")[0]


def skopeo_options(architecture: str | None) -> list[str]:
    """Return the options that make skopeo choose an architecture from an index."""
    if architecture is None:
        return []
    name, _, variant = architecture.partition("/")
    if name == "arm":  # skopeo would prefer v8
        variant = variant or _DEFAULT_VARIANTS[name]
    return [f"--override-arch={name}", *[f"--override-variant={variant}"] * bool(variant)]


def best_match(platforms: Sequence[Platform], wanted: str) -> int | None:
    """Return the position of the newest CPU variant that `wanted` can run. Without any, amd64 runs 386."""
    levels = {}
    for position, platform in enumerate(platforms):
        offered = normalize_architecture(platform.architecture, platform.variant)
        if platform.os.lower() not in ("linux", ""):
            continue
        if without_variant(offered) == without_variant(wanted) and _level(offered) <= _level(wanted):
            levels[position] = _level(offered)
        elif (offered, without_variant(wanted)) == ("386", "amd64"):
            levels[position] = []
    return max(levels, key=levels.__getitem__, default=None)


def _level(architecture: str) -> list[int]:
    name, _, variant = architecture.partition("/")
    return [int(number) for number in re.findall("[0-9]{1,9}", variant or _DEFAULT_VARIANTS.get(name, ""))]
