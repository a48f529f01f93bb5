"""Read and edit an image's apt sources, in both the one-line and the deb822 format (sources.list(5))."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from manor.vagga.steps.build_root import BuildRoot

PARTS: Final = "/etc/apt/sources.list.d"
UBUNTU_ARCHIVE: Final = re.compile(
    r"https?://(?:[\w.-]+\.)?(?:archive|security|ports)\.ubuntu\.com/ubuntu(?:-ports)?/?"
)


class AptSource(NamedTuple):
    """A repository URL without its trailing slash, and the keyrings it is pinned to (empty if none)."""

    url: str
    signed_by: str


def source_files(guest: BuildRoot) -> dict[str, str]:
    """Return the text of each sources file by path."""
    parts = [f"{PARTS}/{name}" for name in guest.list_directory(PARTS) if name.endswith((".list", ".sources"))]
    return {path: guest.read_text(path) for path in ("/etc/apt/sources.list", *parts)}


def configured_sources(guest: BuildRoot) -> Iterator[AptSource]:
    """Yield the repositories that the image already uses."""
    for text in source_files(guest).values():
        for options, url in re.findall(r"(?m)^[ \t]*deb\s+(\[.*?\])?\s*(\S+)", text):
            yield AptSource(url.rstrip("/"), "".join(re.findall(r"signed-by=([^\s\]]+)", options)))
        for stanza in re.split(r"\n\s*\n", text):
            fields = {key.lower(): value.split() for key, value in re.findall(r"(?m)^([\w-]+):(.*)", stanza)}
            for url in fields.get("uris", ()):
                yield AptSource(url.rstrip("/"), ",".join(fields.get("signed-by", ())))


def apply_ubuntu_mirror(guest: BuildRoot) -> None:
    """Replace Ubuntu's official archives by the `ubuntu-mirror` setting, if there is one."""
    if mirror := guest.settings.ubuntu_mirror:
        for path, text in source_files(guest).items():
            if (changed := mirror.join(UBUNTU_ARCHIVE.split(text))) != text:
                guest.write(path, changed.encode())
