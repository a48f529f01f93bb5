"""Keep PostgreSQL's replication slots out of restored data, as `pg_basebackup` does.

A slot is a consumer's position in the original's WAL. In a restored database it points at WAL that is missing, or at
a history that the consumer has gone past, and it keeps all later WAL on the disk. Functions raise OSError.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from manor.data.backup.continuous.wal_files import list_names, opened_directory
from manor.host.databases.survey import find_servers
from manor.host.kernel.files import remove_tree

_SLOTS: Final = "pg_replslot"
# PostgreSQL ignores a plain file among its slots, and no slot's name has a dot.
_MARKER_SUFFIX: Final = ".dropped"


def leave_out_slots(volume: Path, directory: str, copies: Path) -> list[str]:
    """Return the slots' paths in a data directory, and put a marker for each into `copies`, for a restore to name."""
    names = _list_slots(volume, directory)
    markers = copies / directory / _SLOTS
    for name in names:
        markers.mkdir(parents=True, exist_ok=True)
        (markers / f"{name}{_MARKER_SUFFIX}").touch()
    return [f"{_SLOTS}/{name}" for name in names]


def drop_slots(content: Path) -> list[str]:
    """Delete the slots of every PostgreSQL in content that no server uses yet, and return their names."""
    dropped = set()
    for directory in [path for path, server in find_servers(content).items() if server.stream]:
        for name in _list_slots(content, directory):
            with opened_directory(content, f"{directory}/{_SLOTS}") as slots:
                remove_tree(name, dir_fd=slots)
            dropped.add(name.partition(".")[0])
    return sorted(dropped)


def _list_slots(top: Path, directory: str) -> list[str]:
    return list_names(top, f"{directory}/{_SLOTS}") if _SLOTS in list_names(top, directory) else []
