"""Which files of a build context a Dockerfile reads. The others, such as a log, may change during its build."""

from __future__ import annotations

import fnmatch
import posixpath
import stat
from collections.abc import Iterable

from manor.vagga.inputs.dockerfile_syntax import ParsedDockerfile
from manor.vagga.inputs.file_digests import SelectedFile


class ContextReads:
    """In doubt, every file counts as read: a symlink among the sources may lead to any of them."""

    def __init__(self, parsed: ParsedDockerfile, context: Iterable[SelectedFile]) -> None:
        self._patterns = [_names(source) for source in parsed.context_sources() or ["."]]
        symlinks = (_names(file.path) for file in context if file.kind == stat.S_IFLNK)
        if any(
            len(link) <= len(pattern) and _overlap(link, pattern) for link in symlinks for pattern in self._patterns
        ):
            self._patterns = [[]]

    def __contains__(self, path: str) -> bool:
        return any(not pattern or _overlap(_names(path), pattern) for pattern in self._patterns)


def _names(path: str) -> list[str]:
    return [name for name in posixpath.normpath(f"/{path}").split("/") if name]


def _overlap(names: list[str], pattern: list[str]) -> bool:
    """Whether the path matches the pattern, or is above or below a match."""
    return all(map(fnmatch.fnmatchcase, names, pattern))
