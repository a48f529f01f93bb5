"""Check a drill's copy of a database with the engine's own check. A server starts without reading its tables.

The functions return what they have proved, for the drill's result. They raise ManorError if the data is corrupt.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from manor.backup import databases, inside, isolated
from manor.backup.databases import Server
from manor.backup.dumps import listening_addresses
from manor.backup.model import BackupFailed, Target
from manor.config.errors import ManorError
from manor.config.program_errors import without_middle
from manor.lithos.formats.state import Record
from manor.shell import shell_command
from manor.shell.statuses import NO_SHELL, UNAVAILABLE
from manor.volumes.database_files import find_sqlite_files

_CHECK_WITHIN_S: Final = 4 * 3600.0
_RETRY_AFTER_S: Final = 1.0


def check_server(target: Target, container: Record, server: Server) -> str:
    deadline = time.monotonic() + isolated.HEALTHY_WITHIN_S
    while server.check is not None and databases.processes(container, server):
        was_serving = _is_serving(target, container, server)  # a health check may pass during crash recovery
        output = inside.OutputHead()
        try:
            ended = inside.run(
                target, container, shell_command(server.check), write=output.write, within_s=_CHECK_WITHIN_S
            )
        except BackupFailed as error:  # MongoDB and MySQL exit when they read a corrupt page
            ended = inside.Ended(1, str(error))
        name, _, findings = output.content.decode(errors="replace").partition("\n")
        if ended.status == 0:
            return f"{name} passed"
        if ended.status not in (UNAVAILABLE, NO_SHELL):
            cause = _one_line(findings or ended.errors)
            raise ManorError(f"{name or 'the check'} failed on the restored data: {cause}")
        if was_serving or time.monotonic() > deadline:
            return f"{server.name} was not checked, for lack of a client or a login"
        time.sleep(_RETRY_AFTER_S)
    return f"{server.name} was not checked, because it does not run in this service"


def _is_serving(target: Target, container: Record, server: Server) -> bool:
    if not listening_addresses(container) or databases.is_starting(container):
        return False
    return server.ping is None or inside.run(target, container, shell_command(server.ping), within_s=60).status != 1


def check_sqlite_files(volume: Path) -> list[str]:
    """Check the integrity of an idle volume's SQLite databases, and return notes for the report."""
    paths = find_sqlite_files(volume)
    unchecked = [path for path in paths if not _check_sqlite(volume, path)]
    if unchecked:
        return [f"{unchecked[0]!r} was not checked, because this node's SQLite cannot read it"]
    return ["SQLite's integrity check passed"] if paths else []


def _check_sqlite(volume: Path, path: str) -> bool:
    with tempfile.TemporaryDirectory(dir=volume.parent) as directory, contextlib.ExitStack() as undo:
        for suffix in ("", "-wal", "-journal"):
            file = volume / f"{path}{suffix}"
            if not file.is_symlink() and file.is_file():
                os.link(file, f"{directory}/database{suffix}")
                undo.callback(file.chmod, file.stat().st_mode)
                file.chmod(0o666)  # opening it replays its log
        words = [sys.executable, "-Im", "manor.backup.sqlite_check", directory]
        try:
            done = subprocess.run(words, capture_output=True, errors="replace", timeout=_CHECK_WITHIN_S)
        except subprocess.TimeoutExpired:
            return False
    if done.returncode not in (0, UNAVAILABLE):
        raise ManorError(f"SQLite's integrity check failed on {path!r}: {_one_line(done.stdout or done.stderr)}")
    return done.returncode == 0


def _one_line(output: str) -> str:
    return without_middle(" ".join(output.split())) or "no message"
