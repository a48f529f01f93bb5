"""Find what a volume has that a dump of it lacks. A restore replaces the whole volume, and so would remove that.

A volume's own `restore` command answers for its files.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from pathlib import Path

from manor.backup.databases import POSTGRES, dump_form, find_servers
from manor.backup.dump_files import read_head
from manor.backup.model import BackupFailed, Target


def files_beside(volume: Path, data_directories: Collection[str]) -> Iterator[str]:
    """Yield the files outside the databases. The volume may be its user's home, so dotfiles at the top do not count."""
    for directory, subdirectories, names, _ in os.fwalk(volume):
        relative = os.path.relpath(directory, volume)
        if relative in data_directories:
            subdirectories.clear()
            continue
        for name in sorted(names):
            if relative != "." or not name.startswith("."):
                yield str(Path(relative, name))


def has_more_than_a_database(target: Target) -> bool:
    """Return whether the volume has a server's directory, and files that its client cannot bring back."""
    servers = list(find_servers(target.path))
    if not servers or _has_restore_command(target):
        return False
    return any(files_beside(target.path, servers[:1]))


def require_covered(target: Target, loaded: Path, dump: Path) -> None:
    """Raise BackupFailed if the volume has files or databases that `loaded` lacks because no such dump has them."""
    servers = find_servers(target.path)
    if not servers or _has_restore_command(target):
        return
    replaced = servers.keys() & find_servers(loaded).keys()
    for path in files_beside(target.path, replaced or servers):
        if not os.path.lexists(loaded / path):
            cause = f"the dump has only the database, so restoring it would remove {path!r}"
            raise BackupFailed("method", f"{cause}; move such files to another volume, or choose another backup")
    for directory in replaced:
        if servers[directory] is not POSTGRES or dump_form(read_head(dump)) == "cluster":
            continue
        lacking = _count_databases(target.path / directory) - _count_databases(loaded / directory)
        if lacking > 0:
            raise BackupFailed(
                "method",
                f"the dump is loaded into the database that POSTGRES_DB names, and would remove {lacking} more of this"
                " server; deploy with POSTGRES_DB set to the dumped one, and if there are others, use `pg_dumpall`"
                " or save and drop them",
            )


def _has_restore_command(target: Target) -> bool:
    return bool((target.declared("backup_restores") or {}).get("command"))


def _count_databases(data_directory: Path) -> int:
    """Return how many PostgreSQL has in its default tablespace, with the templates."""
    return sum(entry.name.isdigit() for entry in data_directory.glob("base/*"))
