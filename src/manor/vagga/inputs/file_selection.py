"""Select files by the glob `rules` of `!Copy`, `!Depends` and `!Build`. No I/O.

A rule matches a path exactly, or by inheritance if it names a parent. An exact match beats an inherited one, an
anchored rule (`/a/*.py`) beats an unanchored one (`*.py`), and otherwise the later rule wins. An excluded directory is
not searched unless a later rule includes a path through it.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Hashable, Sequence
from functools import cached_property, lru_cache
from typing import Final, Protocol

from msgspec import Struct

from manor.config.globs import name_expression

DEFAULT_RULES: Final = ("!.git", "!.hg/", "!.svn/", "!.vagga/", "!*.bak", "!*.orig", "!*~", "!#*#", "!.#*")

RULES_MAX: Final = 1_000  # every path is matched against every rule


class _Match(enum.IntEnum):
    """The specificity of a match; the higher one wins."""

    NO = 0
    INHERITED = 1
    ANY_DEPTH = 2
    EXACT = 3


class Rule(Struct, frozen=True):
    """One parsed rule.

    Attributes:
        exact: matches the whole of a path that the rule names.
        below: matches the beginning of a path below a directory that the rule names.
        parts: one pattern for each part of the path, None for `**`; empty for `/` itself.
        anchored: the first part is an entry of the source directory.
    """

    includes: bool
    anchored: bool
    directories_only: bool
    exact: re.Pattern[str]
    below: re.Pattern[str]
    parts: tuple[re.Pattern[str] | None, ...]

    def match(self, path: str, *, is_directory: bool) -> _Match:
        """How specifically this rule matches the path."""
        if (is_directory or not self.directories_only) and self.exact.fullmatch(path):
            return _Match.EXACT if self.anchored else _Match.ANY_DEPTH
        return _Match.INHERITED if self.below.match(path) else _Match.NO

    def may_match_below(self, directory: str) -> bool:
        """Could this rule name something below the directory?"""
        return not self.anchored or _glob_begins(self.parts, directory.split("/"))

    def leads_through(self, directory: str) -> bool:
        """Does this rule name a way through the directory, part by part (`**` names nothing)?"""
        plain = next((n for n, part in enumerate(self.parts) if part is None), len(self.parts))
        depth = directory.count("/") + 1
        return self.anchored and depth < len(self.parts) and plain >= depth and self.may_match_below(directory)


class FileFilter(Hashable, Protocol):
    """Decides which paths below a directory are selected, and which directories are searched."""

    def takes(self, path: str, *, is_directory: bool) -> bool: ...

    def enters(self, path: str) -> bool: ...


class Selection(Struct, frozen=True, dict=True):
    """A list of rules, applied to `/`-separated paths relative to the source."""

    rules: tuple[Rule, ...]

    def takes(self, path: str, *, is_directory: bool) -> bool:
        """Is this path itself selected? (Directories come along with what is selected below them anyway.)"""
        directory, _, name = path.rpartition("/")
        if not is_directory and not self._file_names.fullmatch(name):  # most files: the directory decides for all
            if directory not in self._inherited:
                self._inherited[directory] = self._takes(path, is_directory=False)
            return self._inherited[directory]
        return self._takes(path, is_directory=is_directory)

    @cached_property
    def _file_names(self) -> re.Pattern[str]:
        """Matches the name of every file that a rule might match exactly."""
        last_parts = (rule.parts[-1] for rule in self.rules if rule.parts and not rule.directories_only)
        return re.compile("|".join(".*" if part is None else part.pattern for part in last_parts), re.DOTALL)

    @cached_property
    def _inherited(self) -> dict[str, bool]:
        return {}

    def _takes(self, path: str, *, is_directory: bool) -> bool:
        match, rule, _ = self._strongest(path, is_directory=is_directory)
        if is_directory:  # `/dir/` brings even an empty directory, nothing else does
            return rule is not None and rule.includes and rule.directories_only and match >= _Match.ANY_DEPTH
        return rule is not None and rule.includes

    def enters(self, path: str) -> bool:
        """Can anything below this directory be selected?"""
        _, rule, position = self._strongest(path, is_directory=True)
        if rule is not None and rule.includes:
            return True
        if rule is not None:
            return any(r.includes and r.leads_through(path) for r in self.rules[position + 1 :])
        return any(r.includes and r.may_match_below(path) for r in self.rules)

    def _strongest(self, path: str, *, is_directory: bool) -> tuple[_Match, Rule | None, int]:
        best: tuple[_Match, Rule | None, int] = (_Match.NO, None, -1)
        for position, rule in enumerate(self.rules):
            match = rule.match(path, is_directory=is_directory)
            if match is not _Match.NO and match >= best[0]:
                best = match, rule, position
        return best


@lru_cache(maxsize=64)
def parse_rules(texts: tuple[str, ...], *, with_defaults: bool) -> Selection:
    """Parse rules as written in vagga.yaml; no rules select everything. Raises ValueError."""
    if len(texts) > RULES_MAX:
        raise ValueError(f"{len(texts)} rules are more than {RULES_MAX}")
    written = tuple(map(parse_rule, texts)) or (parse_rule("/"),)
    defaults = tuple(map(parse_rule, DEFAULT_RULES)) if with_defaults else ()
    return Selection(defaults + written)


def parse_rule(text: str) -> Rule:
    """`[!]GLOB[/]`; a backslash takes the meaning from `! * ? \\`."""
    includes = not text.startswith("!")
    glob = text if includes else text[1:]
    anchored = glob.startswith("/")
    if includes and not anchored:
        raise ValueError(f"the rule `{text}` is relative; rules that include begin with `/`")
    words = [word for word in glob.split("/") if word]
    if not words and not anchored:
        raise ValueError(f"the rule `{text}` is empty; name a file or a pattern")
    if ".." in words or "." in words:
        raise ValueError(f"the rule `{text}` has a part `.` or `..`; write paths relative to the source")
    patterns = [None if word == "**" else name_expression(word) for word in words]
    named = ("" if anchored else "(?:.*/)?") + _joined(patterns)
    return Rule(
        includes=includes,
        anchored=anchored,
        directories_only=glob.endswith("/") and bool(words),
        exact=re.compile(named, re.DOTALL),
        below=re.compile(f"{named}/" if words else "", re.DOTALL),
        parts=tuple(None if pattern is None else re.compile(pattern, re.DOTALL) for pattern in patterns),
    )


def _joined(patterns: Sequence[str | None]) -> str:
    """The expression for a whole path: `**` is any number of parts, none included."""
    out, slash = "", ""
    for number, pattern in enumerate(patterns):
        if pattern is not None:
            out, slash = out + slash + pattern, "/"
        elif number + 1 < len(patterns):
            out, slash = out + slash + "(?:[^/]+/)*", ""
        else:
            out += "(?:/[^/]+)*" if slash else ".*"
    return out


def _glob_begins(pattern: tuple[re.Pattern[str] | None, ...], parts: Sequence[str]) -> bool:
    """Whether a path below this prefix could match the pattern."""
    if not pattern:
        return False
    if not parts or pattern[0] is None:
        return True
    return pattern[0].fullmatch(parts[0]) is not None and _glob_begins(pattern[1:], parts[1:])
