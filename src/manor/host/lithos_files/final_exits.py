"""LOG_DIR/final-exits.json: the instances that have exited and that their `restart` policy leaves stopped."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Literal

import msgspec

from manor.host.kernel.files import write_whole


class FinalExit(msgspec.Struct, frozen=True, kw_only=True):
    """The last exit of an instance. It holds only for the entry `config`."""

    config: str
    boot_id: str
    at: int  # ms since 1970
    error: str | None = None  # None: it has completed


class _File(msgspec.Struct, kw_only=True):
    version: Literal[1]
    instances: dict[str, FinalExit]


def read_final_exits(path: Path) -> dict[str, FinalExit]:
    """Return the exits by instance name; none if the file is missing. Raises OSError, ValueError."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=_File).instances
    except FileNotFoundError:
        return {}
    except msgspec.MsgspecError as error:
        raise ValueError(f"{path}: {error}") from error


def write_final_exits(path: Path, exits: Mapping[str, FinalExit]) -> None:
    """Replace the file durably. Raises OSError."""
    if exits:
        write_whole(path, msgspec.json.encode(_File(version=1, instances=dict(exits))), durable=True)
    else:
        path.unlink(missing_ok=True)
