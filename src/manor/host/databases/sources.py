"""Tell whether a server finds its data. One that does not starts empty, and is healthy. No I/O.

The trial of an update, a restore and the first start after it all ask here. They differ only in how they learn the
`Source`: from the running server, or from the command that will start it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from manor.host.databases.files import Content


class Source(NamedTuple):
    """Where a server looks for its data. One that keeps it in memory reads only one kind of file there."""

    engine: str
    directory: str
    is_log: bool = False
    names: tuple[str, ...] | None = None  # that the file may have; None if that is unknown


class Miss(NamedTuple):
    """What is there instead: the engine's data that is nearest to a source, or None if there is none."""

    directory: str = ""
    content: Content | None = None


def find_miss(source: Source, stored: Iterable[tuple[str, Content]]) -> Miss | None:
    """Return None if the server loads one of these contents, each of which comes with its directory."""
    own = [(directory, content) for directory, content in stored if content.engine == source.engine]
    beside = [(directory, content) for directory, content in own if directory == source.directory]
    alike = [(directory, content) for directory, content in beside if bool(content.log) == source.is_log]
    if any(source.names is None or content.file in source.names for _, content in alike):
        return None
    return Miss(*min(alike or beside or own, key=lambda one: (one[0], one[1].file), default=()))


def current_contents(contents: Collection[Content], unused: Collection[str] = ()) -> list[Content]:
    """Leave out what is known to be unused, and each snapshot that is older than a log with data beside it."""
    used = [content for content in contents if content.fingerprint not in unused]
    appended_ns = max((content.changed_ns for content in used if content.log and content.has_data), default=0)
    return [content for content in used if not content.snapshot or content.changed_ns >= appended_ns]
