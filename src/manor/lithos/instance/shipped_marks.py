"""Record in a volume itself which paths were shipped to it, so that its copies know what the service has deleted.

Each shipped directory has an extended attribute with short digests of its shipped entries. Moves, archives and backups
carry it, and the service sees no extra file. A container can change it, which affects only that volume's updates.

A tracked file has an attribute with a digest of what was shipped, so that a copy also knows that it is unchanged.
A file with an edit of the service that a release has adopted has another, with the versions from before that edit.

A listed entry that is missing was deleted by the service. In a directory with over 750 shipped entries, so was every
entry that is missing when the volume arrives. Content without the attribute, such as a backup by an older release, gets
all missing files.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import posixpath
from collections.abc import Iterable
from typing import Final

from manor.host.kernel.live_tree import opened_path

_ATTRIBUTE: Final = "user.manor.shipped"
_CONTENT_ATTRIBUTE: Final = "user.manor.content"
_OUTDATED_ATTRIBUTE: Final = "user.manor.outdated"
_LISTED: Final = b"1"  # the digests follow
_TOO_MANY: Final = b"*"
_DIGEST_BYTES: Final = 4
_DIGESTS_MAX: Final = 750  # ext4 stores all attributes of a directory in one block


class ShippedMarks:
    """The marks below the directory `top`. A filesystem without extended attributes has none."""

    def __init__(self, top: int) -> None:
        self._top = top

    def exist(self) -> bool:
        return bool(self._read(""))

    def has(self, path: str, *, if_unknown: bool) -> bool:
        """Return whether a path was shipped. That is unknown in a very large directory, or in a recreated one."""
        directory = posixpath.dirname(path)
        value = self._read(directory)
        if value.startswith(_LISTED):
            return _digest(path) in _digests(value)
        if value:
            return if_unknown
        return if_unknown and directory != "" and self.has(directory, if_unknown=True)

    def has_any_in(self, directory: str, besides: Iterable[str] = ()) -> bool:
        return bool(_digests(self._read(directory)).difference(map(_digest, besides)))

    def add(self, paths: Iterable[str], directories: Iterable[str]) -> None:
        """Mark paths as shipped. `directories` are those among them that get an attribute even if they are empty."""
        added: dict[str, set[bytes]] = {directory: set() for directory in ("", *directories)}
        for path in paths:
            added.setdefault(posixpath.dirname(path), set()).add(_digest(path))
        for directory in sorted(added, reverse=True):  # parents last, or a crash would leave "recreated" directories
            value = self._read(directory)
            self._replace(directory, value, _digests(value) | added[directory])

    def discard(self, path: str) -> None:
        directory = posixpath.dirname(path)
        value = self._read(directory)
        if value:
            self._replace(directory, value, _digests(value) - {_digest(path)})

    def add_content(self, path: str, content: str) -> None:
        """Record the checksum with which a file was shipped."""
        if self.has_content(path, content):
            return
        with contextlib.suppress(OSError), opened_path(self._top, path) as fd:
            if fd is not None and os.path.isfile(fd):
                os.setxattr(f"/proc/self/fd/{fd}", _CONTENT_ATTRIBUTE, _content_digest(path, content))

    def has_content(self, path: str, content: str) -> bool:
        """Return whether a file was shipped to this path with this checksum."""
        with contextlib.suppress(OSError), opened_path(self._top, path) as fd:
            if fd is not None and os.path.isfile(fd):
                return os.getxattr(f"/proc/self/fd/{fd}", _CONTENT_ATTRIBUTE) == _content_digest(path, content)
        return False

    def set_outdated(self, path: str, versions: Iterable[str]) -> None:
        """Record the versions that must not replace a file."""
        with contextlib.suppress(OSError), opened_path(self._top, path) as fd:
            if fd is not None and os.path.isfile(fd):
                os.setxattr(f"/proc/self/fd/{fd}", _OUTDATED_ATTRIBUTE, "".join(f"{one}," for one in versions).encode())

    def outdated(self, path: str) -> list[str]:
        with contextlib.suppress(OSError), opened_path(self._top, path) as fd:
            if fd is not None and os.path.isfile(fd):
                value = os.getxattr(f"/proc/self/fd/{fd}", _OUTDATED_ATTRIBUTE)
                return value.decode(errors="replace").split(",")[:-1]
        return []

    def _read(self, directory: str) -> bytes:
        with contextlib.suppress(OSError), opened_path(self._top, directory or ".") as fd:
            if fd is not None and os.path.isdir(fd):
                return os.getxattr(f"/proc/self/fd/{fd}", _ATTRIBUTE)
        return b""

    def _replace(self, directory: str, previous: bytes, digests: set[bytes]) -> None:
        value = _LISTED + b"".join(sorted(digests))
        if previous == _TOO_MANY or len(digests) > _DIGESTS_MAX:
            value = _TOO_MANY
        if value == previous:
            return
        with contextlib.suppress(OSError), opened_path(self._top, directory or ".") as fd:  # the service still starts
            if fd is not None and os.path.isdir(fd):
                os.setxattr(f"/proc/self/fd/{fd}", _ATTRIBUTE, value)


def _digest(path: str) -> bytes:
    return hashlib.blake2b(os.fsencode(path), digest_size=_DIGEST_BYTES).digest()


def _content_digest(path: str, content: str) -> bytes:
    """Return a digest that includes the path, because the service may copy a file with its attributes."""
    return hashlib.blake2b(os.fsencode(f"{content}/{path}"), digest_size=16).digest()


def _digests(value: bytes) -> set[bytes]:
    return {value[start : start + _DIGEST_BYTES] for start in range(len(_LISTED), len(value), _DIGEST_BYTES)}
