"""Run a hook so that it outlasts a reload of the master, and is not started again by the next one.

Closing its connection would kill it. So a `cat` holds that, and copies the status to a file that is locked meanwhile.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from manor.host.container.accounts import UnknownAccount
from manor.lithos.events import HookDone, RunHook
from manor.lithos.instance.hook_exec import describe_result, start_logged_hook
from manor.lithos.instance.own_variables import container_sets_variable
from manor.lithos.master.threads import in_thread

POLL_S: Final = 0.05


async def run_hook(request: RunHook, files: Path) -> HookDone:
    """Run a hook, or wait for the run that an earlier master started. `files` is the container's runtime directory."""
    path = files / f"hook.{request.run}"
    result: bytes | Exception
    try:
        await in_thread(partial(_start_once, request, path))
        while (response := _read_finished(path)) is None:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(POLL_S)
        result = response
    except (OSError, UnknownAccount) as error:
        result = error
    return HookDone(request.record.id, request.run, describe_result(request.hook, result))


def _start_once(request: RunHook, path: Path) -> None:
    """Start a hook, unless it is running or has finished.

    A run that has neither a holder nor a status was killed with its master, and starts again.
    """
    with open(path, "ab") as status:
        if not _try_lock(status) or os.fstat(status.fileno()).st_size:
            return
        for earlier in set(path.parent.glob("hook.*")) - {path}:
            earlier.unlink(missing_ok=True)
        keeps_home = container_sets_variable(request.record, "HOME")
        with start_logged_hook(request.hook, path.parent, request.record.init_pid, keeps_home=keeps_home) as connection:
            connection.setblocking(True)
            descriptors = [(os.POSIX_SPAWN_DUP2, connection.fileno(), 0), (os.POSIX_SPAWN_DUP2, status.fileno(), 1)]
            os.posix_spawnp("cat", ["cat"], {}, file_actions=descriptors, setsigmask=(), setpgroup=0)


def _read_finished(path: Path) -> bytes | None:
    with open(path, "rb") as status:
        return status.read() if _try_lock(status) else None


def _try_lock(file: BinaryIO) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
