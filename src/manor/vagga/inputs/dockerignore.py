"""Select a build context by `.dockerignore`.

Unlike in .gitignore, patterns are anchored at the context's root. The last pattern that matches a path or one of its
parents decides, and `!` includes again, also below an excluded directory.
"""

from __future__ import annotations

import fnmatch
import os
import re
from collections.abc import Sequence
from typing import NamedTuple

from manor.vagga.errors import ConfigurationError
from manor.vagga.inputs.file_selection import RULES_MAX


class _Pattern(NamedTuple):
    includes: bool
    parts: tuple[str, ...]

    def positions(self, names: Sequence[str]) -> set[int]:
        """Return how many parts can have been matched after these names. A complete match covers everything below."""
        states = self._skip_stars({0})
        for name in names:
            staying = {at for at in states if at == len(self.parts) or self.parts[at] == "**"}
            moving = {at + 1 for at in states - staying if fnmatch.fnmatchcase(name, self.parts[at])}
            if not (states := self._skip_stars(staying | moving)):
                break
        return states

    def _skip_stars(self, states: set[int]) -> set[int]:
        return states | {at + 1 for at in states if self.parts[at : at + 1] == ("**",)}


class DockerIgnore:
    """The file filter for the text of a `.dockerignore`. `.vagga` is always excluded."""

    def __init__(self, text: str, file: str = ".dockerignore") -> None:
        self._patterns: list[_Pattern] = []
        for number, raw in enumerate(text.splitlines(), start=1):
            if raw.startswith("#") or not (line := raw.strip()):
                continue
            if len(self._patterns) == RULES_MAX:
                raise ConfigurationError(f"{file}:{number}:1: more than {RULES_MAX} patterns; use wildcards")
            glob = os.path.normpath(line.removeprefix("!").strip()).lstrip("/").replace("[^", "[!")
            glob = re.sub(r"\\(.)", lambda found: f"[{found[1]}]" if found[1] in "*?[" else found[1], glob)
            glob = re.sub(r"(^|/)\*\*(?!/)", r"\1**/*", glob)  # `**.log`, `logs/**`
            self._patterns.append(_Pattern(line.startswith("!"), tuple(re.sub(r"(\*\*/)+", "**/", glob).split("/"))))

    def takes(self, path: str, *, is_directory: bool) -> bool:
        names = path.split("/")
        verdicts = (one.includes for one in reversed(self._patterns) if len(one.parts) in one.positions(names))
        return ".vagga" not in names and next(verdicts, True)

    def enters(self, path: str) -> bool:
        names = path.split("/")
        has_exception = ".vagga" not in names and any(one.includes and one.positions(names) for one in self._patterns)
        return has_exception or self.takes(path, is_directory=True)
