"""Which files of a build context a Dockerfile reads. The others, such as a log, may change during its build."""

from __future__ import annotations

import fnmatch
import os
import posixpath
import re
import stat
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from manor.vagga.inputs.dockerfile_syntax import ParsedDockerfile
from manor.vagga.inputs.file_digests import SelectedFile
from manor.vagga.inputs.file_selection import FileFilter

_NOT_PLAIN: Final = re.compile(r"""[$'"`\[\\]|\*\*""")  # variables, quotes, and patterns that fnmatch reads differently


class ContextPaths:
    """The paths that `sources` name. In doubt that is all of them: a symlink among the sources may lead to any."""

    def __init__(self, sources: Iterable[str], context: Iterable[SelectedFile]) -> None:
        self._patterns = [[] if _NOT_PLAIN.search(source) else _names(source) for source in sources]
        symlinks = (_names(file.path) for file in context if file.kind == stat.S_IFLNK)
        if any(
            len(link) <= len(pattern) and _overlap(link, pattern) for link in symlinks for pattern in self._patterns
        ):
            self._patterns = [[]]
        self._depth = max(map(len, self._patterns), default=0)
        self._verdicts: dict[tuple[str, ...], bool] = {}  # by the names that the patterns can tell apart

    def __contains__(self, path: str) -> bool:
        names = tuple(path.split("/", self._depth)[: self._depth]) if path else ()
        if names not in self._verdicts:
            self._verdicts[names] = any(_overlap(names, pattern) for pattern in self._patterns)
        return self._verdicts[names]


class ContextReads(ContextPaths):
    """The paths that a whole Dockerfile reads."""

    def __init__(self, parsed: ParsedDockerfile, context: Iterable[SelectedFile]) -> None:
        super().__init__(parsed.context_sources() or ["."], context)


class UsableFiles:
    """A filter for the context in `top` that also drops what the Dockerfile does not read and vagga could not.

    That is typically a database's directory, which a local container has given to another user.
    """

    def __init__(self, selection: FileFilter, top: Path, parsed: ParsedDockerfile) -> None:
        self._selection = selection
        self._top = str(top)
        self._reads = ContextReads(parsed, ())
        self.dropped: list[str] = []  # absolute paths

    def takes(self, path: str, *, is_directory: bool) -> bool:
        return self._selection.takes(path, is_directory=is_directory) and self._is_usable(path, os.R_OK)

    def enters(self, path: str) -> bool:
        return self._selection.enters(path) and self._is_usable(path, os.R_OK | os.X_OK)

    def _is_usable(self, path: str, access: int) -> bool:
        if path in self._reads:
            return True
        is_utf8 = path.isascii() or not re.search("[\ud800-\udfff]", path)
        if is_utf8 and os.access(f"{self._top}/{path}", access, follow_symlinks=False):
            return True
        self.dropped.append(f"{self._top}/{path}")
        return False


def _names(path: str) -> list[str]:
    return [name for name in posixpath.normpath(f"/{path}").split("/") if name]


def _overlap(names: Sequence[str], pattern: list[str]) -> bool:
    """Whether the path matches the pattern, or is above or below a match."""
    return all(map(fnmatch.fnmatchcase, names, pattern))
