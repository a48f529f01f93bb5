"""Find the databases in a directory tree, and tell from their files whether they have data."""

from __future__ import annotations

import itertools
import posixpath
from collections.abc import Collection, Iterator
from typing import Final

from manor.kernel.live_tree import opened_path
from manor.lithos.stores import redis
from manor.lithos.stores.files import Content, fingerprint_of, list_entries, read_start, read_statuses, subdirectories
from manor.volumes.engines import FIRST_USER_OID, MYSQL, MYSQL_OWN_SCHEMAS, POSTGRES, SERVERS, Engine, servers_in

_DEPTH_MAX: Final = 4
_DIRECTORIES_MAX: Final = 200
_SYSTEM_IDENTIFIER_BYTES: Final = 8  # at the start of pg_control


def read_contents(top: int, *, with_redis: bool) -> list[Content]:
    """Return the databases whose data directory this is. Looking for those of Redis reads each file's header."""
    entries = list_entries(top)
    owners = [engine for engine in servers_in(entries) if engine.owns_directory]
    if owners:
        return [_content(top, engine, list(entries)) for engine in owners]
    return list(redis.find_contents(top, entries)) if with_redis else []


def search_contents(top: int, *, with_redis: bool) -> Iterator[tuple[str, list[Content]]]:
    """Yield the data directories near the top of a tree, by relative path."""
    waiting = ["."]
    for path in itertools.islice(waiting, _DIRECTORIES_MAX):
        with opened_path(top, path) as directory:
            if directory is None or any(engine.is_scratch(path) for engine in SERVERS):
                continue
            contents = read_contents(directory, with_redis=with_redis)
            below = subdirectories(list_entries(directory)) if path.count("/") < _DEPTH_MAX else []
        if contents:
            yield path, contents
        waiting += [posixpath.join(path, name) for name in below[:_DIRECTORIES_MAX]]


def current_contents(contents: Collection[Content], unused: Collection[str]) -> list[Content]:
    """Leave out what is known to be unused, and each snapshot that is older than a log beside it."""
    used = [content for content in contents if content.fingerprint not in unused]
    appended_ns = max((content.changed_ns for content in used if content.log and content.has_data), default=0)
    return [content for content in used if not content.snapshot or content.changed_ns >= appended_ns]


def _content(top: int, engine: Engine, names: list[str]) -> Content:
    statuses = read_statuses(top, [engine.control_file] if engine.control_file else names)
    is_complete = not engine.control_file or bool(statuses)
    lineage = read_start(top, engine.control_file, _SYSTEM_IDENTIFIER_BYTES) if engine is POSTGRES else b""
    return Content(
        engine=engine.name,
        has_data=is_complete and _may_have_tables(top, engine),
        fingerprint=fingerprint_of(statuses),
        lineage=lineage.hex(),
    )


def _may_have_tables(top: int, engine: Engine) -> bool:
    if engine is POSTGRES:
        databases = list_entries(top, "base")
        files = (name for database in databases for name in list_entries(top, f"base/{database}"))
        # Single-user mode gives a user's tables low numbers too, so they are told from those of template1.
        catalogs = {name for name in list_entries(top, "base/1") if name.isdecimal() and int(name) < FIRST_USER_OID}
        has_relations = any(name.isdecimal() and name not in catalogs for name in files)
        return has_relations or not databases or bool(list_entries(top, "pg_tblspc"))
    if engine is MYSQL:
        entries = list_entries(top)
        schemas = (name for name in entries if name not in MYSQL_OWN_SCHEMAS and not name.startswith(("#", ".")))
        has_links = any(entry.is_symlink() and not name.endswith(".sock") for name, entry in entries.items())
        has_tablespaces = any(name.endswith(".ibd") and name != "mysql.ibd" for name in entries)
        return has_links or has_tablespaces or any(set(list_entries(top, name)) - {"db.opt"} for name in schemas)
    return True
