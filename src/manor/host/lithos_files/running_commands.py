"""The containers of `lithos_cmd`. No master supervises them, so they are not in status.json."""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from manor.host.kernel import process
from manor.host.lithos_files.field_types import COMMAND_PREFIX
from manor.host.lithos_files.state import Record, RecordStore


class RunningCommand(msgspec.Struct, kw_only=True):
    """A job or a one-off container."""

    since: int  # ms since 1970
    label: str | None = None  # of `lithos_cmd --name`
    job: str | None = None  # of `lithos_cmd --job`


def command_records(directory: Path) -> list[Record]:
    """Return the records of the commands that are starting, running or being removed. Needs no root."""
    records = RecordStore(directory).read_all(f"*+{COMMAND_PREFIX}*")[0]
    return [record for record in records if not record.scratch and _has_process(record)]


def running_commands(directory: Path) -> dict[str, RunningCommand]:
    """Return the running commands by instance name."""
    found = {}
    for record in command_records(directory):
        with contextlib.suppress(FileNotFoundError):  # it has just exited
            written_ms = RecordStore(directory).path(record.id).stat().st_mtime_ns // 1_000_000
            found[record.name] = RunningCommand(since=written_ms, label=record.label, job=record.job)
    return found


def _has_process(record: Record) -> bool:
    has_init = process.is_alive(record.init_pid, record.init_start_time)
    has_owner = process.is_alive(record.owner_pid, record.owner_start_time)
    return record.boot_id == process.boot_id() and (has_init or has_owner)
