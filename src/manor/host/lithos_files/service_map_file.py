"""Read services.json, whose format is `manor.model.network.service_map`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import msgspec

from manor.config.files import decode_text
from manor.model.network.service_map import ServiceMap

SERVICE_MAP_BYTES_MAX: Final = 32 * 2**20


def standby_path(path: Path) -> Path:
    """Return where verwalter writes the map while its disk is full or read-only.

    If that file exists, it takes precedence.
    """
    return Path(str(path).replace("/var/lib/verwalter/", "/run/verwalter/"))


def read_service_map(path: Path) -> ServiceMap:
    """Read the map; a missing file is an empty one. Raises OSError, or ValueError with the file name and the cause."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), "rb") as file:
            if (size := os.fstat(file.fileno()).st_size) > SERVICE_MAP_BYTES_MAX:
                raise ValueError(f"{path}: larger than the limit of {SERVICE_MAP_BYTES_MAX >> 20} MiB")
            return msgspec.json.decode(decode_text(file.read(size), "strict"), type=ServiceMap)
    except FileNotFoundError:
        return ServiceMap(version=1)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ValueError(f"{path}: {error}") from error
