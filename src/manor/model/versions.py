"""A role's versions: their order, and which of their releases the scheduler can run."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

import msgspec

from manor.model.release import ReleaseSpec

_IS_VERSION: Final = re.compile(r"v[0-9]")
_PARTS: Final = re.compile(
    r"v?(?P<tag>.*?)(?:\+(?P<build>.*?))?(?:-(?P<commits>[0-9]+)-g[0-9a-f]{4,})?(?P<dirty>-dirty)?", re.DOTALL
)
_TOKEN: Final = re.compile(r"[0-9]+|[a-z]+")
_POST_RELEASE_WORDS: Final = frozenset({"build", "fix", "hotfix", "p", "patch", "pl", "post", "r", "rev"})

# What may follow a common prefix of two versions, in ascending order.
_DEV, _PRE_RELEASE, _END, _DIRTY, _COMMITS, _POST_RELEASE, _NUMBER, _WORD = range(8)


def version_key(name: str) -> list[tuple[int, int, str]]:
    """Return the sort key of a version name in the style of SemVer, PEP 440 or `git describe`.

    `v2-rc.1 < v2-rc.1-3-g93e889d < v2 < v2-dirty < v2-10-g93e889d < v2.post1 < v2.0 < v10`. The first word after the
    numbers marks a pre-release, unless it is a known post-release word or a final letter, as in `v1.1.1a`.
    """
    parts = _PARTS.fullmatch(name.lower())
    assert parts is not None, "every group is optional"
    tag, key, in_suffix = parts["tag"], [], False
    for token in _TOKEN.finditer(tag):
        word, before = token[0], tag[token.start() - 1]
        if word.isdigit():
            key.append((_NUMBER, int(word), ""))
            continue
        if word == "dev" and before == ".":
            rank = _DEV
        elif in_suffix:
            rank = _WORD
        elif word in _POST_RELEASE_WORDS or (token.start() == len(tag) - 1 and before.isdigit()):
            rank = _POST_RELEASE
        else:
            rank = _PRE_RELEASE
        key.append((rank, 0, word))
        in_suffix = True
    if parts["commits"]:
        key.append((_COMMITS, int(parts["commits"]), ""))
    key.append((_DIRTY if parts["dirty"] else _END, 0, ""))
    build = _TOKEN.findall(parts["build"] or "")
    return key + [(_NUMBER, int(word), "") if word.isdigit() else (_WORD, 0, word) for word in build]


class Versions(msgspec.Struct, frozen=True):
    """The releases in `runtime/ROLE`. Keys that do not look like versions are parameters of the role."""

    usable: dict[str, ReleaseSpec] = msgspec.field(default_factory=dict)
    bad: dict[str, str] = msgspec.field(default_factory=dict)  # version -> why not
    architectures: dict[str, str] = msgspec.field(default_factory=dict)  # by image, where a release records it

    @property
    def newest_first(self) -> list[str]:
        return sorted(self.usable, key=lambda name: (version_key(name), name), reverse=True)


def read_releases(metadata: object) -> Versions:
    """Decode the files of `runtime/ROLE`, given by name."""
    found = Versions()
    for name, document in sorted(metadata.items()) if isinstance(metadata, Mapping) else ():
        if _IS_VERSION.match(name):
            try:
                found.usable[name] = ReleaseSpec.read_runnable(document or {})
            except msgspec.ValidationError as error:
                found.bad[name] = str(error)
    for release in found.usable.values():
        for record in (*release.daemons.values(), *release.commands.values()):
            if record.architecture:
                found.architectures[record.image] = record.architecture
    return found
