"""killed-servers/: for each volume, the last container that was killed before its server had saved.

The directory exists twice: in RUNTIME_DIR, because a full disk is the usual cause, and in LOG_DIR, to survive a reboot.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final
from urllib.parse import quote

import msgspec

from manor.host.kernel.files import write_whole
from manor.host.lithos_files.master_config import Places
from manor.model.volumes.unsaved import KilledServer

_DIRECTORY: Final = "killed-servers"


def write_killed_server(places: Places, server: KilledServer) -> None:
    name = quote(f"{server.instance.partition('/')[0]}/{server.volume}", safe="")
    for directory in _directories(places):
        with contextlib.suppress(OSError):  # one copy is enough
            directory.mkdir(exist_ok=True)
            write_whole(directory / f"{name}.json", msgspec.json.encode(server))


def read_killed_servers(places: Places) -> list[KilledServer]:
    servers = {}
    for directory in _directories(places):
        with contextlib.suppress(OSError):
            for path in directory.glob("[!.]*.json"):
                with contextlib.suppress(OSError, msgspec.MsgspecError):
                    servers[path.name] = msgspec.json.decode(path.read_bytes(), type=KilledServer)
    return [servers[name] for name in sorted(servers)]


def _directories(places: Places) -> tuple[Path, Path]:
    """Return the one that may be outdated first."""
    return places.logs / _DIRECTORY, places.runtime / _DIRECTORY
