"""Start a hook in a running container, and read its result."""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import Final

from manor.host.container.accounts import find_account
from manor.host.lithos_files.container import Hook
from manor.lithos.instance.container_exec import MAIN_ENVIRON, request_exec, with_exec_options

EXITS_WITHIN_S: Final = 1.0  # how long to wait for the container's exit after a result that `may_be_cut_short`


def start_hook(hook: Hook, files: Path, root: Path, output: int, *, keeps_home: bool = False) -> socket.socket:
    """Return the connection that receives its status. Users are looked up in `root`. Raises OSError, UnknownAccount."""
    account = find_account(root, hook.user) if hook.user else None
    words = with_exec_options(hook.exec, hook.workdir or "", account, hook.environ, keeps_home=keeps_home)
    with open(os.devnull, "rb") as empty:
        return request_exec(files, words, [MAIN_ENVIRON], (empty.fileno(), output, output))


def start_logged_hook(hook: Hook, files: Path, init_pid: int | None, *, keeps_home: bool = False) -> socket.socket:
    """Start it on the output pipe of the main process, which manor-init copies to the log."""
    output = os.open(f"/proc/{init_pid}/fd/2", os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        os.set_blocking(output, True)
        return start_hook(hook, files, Path(f"/proc/{init_pid}/root"), output, keeps_home=keeps_home)
    finally:
        os.close(output)


def describe_result(hook: Hook, result: bytes | Exception) -> str | None:
    """Return why a hook has failed, from its response or the error that kept it from starting.

    None if it has succeeded.
    """
    if isinstance(result, Exception):
        return f"`{hook.exec[0]}` cannot start: {getattr(result, 'strerror', None) or result}"
    if not result.isdigit():
        return f"`{hook.exec[0]}` was interrupted"
    return f"`{hook.exec[0]}` exited with status {int(result)}" if int(result) else None


def may_be_cut_short(result: bytes | Exception) -> bool:
    """Return whether the exit of its container could have given a hook this result."""
    return isinstance(result, Exception) or result in (b"", b"137")
