"""Write the id maps of a new user namespace. Imports almost nothing, because vagga's warm start uses it."""

from __future__ import annotations

import errno
import os
import select

MAPPER_TIMEOUT_S = 60.0  # newuidmap queries the user database, which may be on the network
_SIGKILL = 9  # importing `signal` costs 4 ms


def write_maps(pid: int, ids: tuple[str, str]) -> None:
    """Set the uid map and gid map of a process, given in the format of /proc/PID/uid_map. Raises OSError.

    Root, and any user who maps only their own id, writes them directly. Others need newuidmap and newgidmap.
    """
    is_root = os.geteuid() == 0
    mappers = []
    try:
        for kind, text, own_id in (("gid", ids[1], os.getegid()), ("uid", ids[0], os.geteuid())):
            if is_root or text.split()[1:] == [str(own_id), "1"]:
                if kind == "gid" and not is_root:
                    _write(f"/proc/{pid}/setgroups", "deny")
                _write(f"/proc/{pid}/{kind}_map", text)
            else:
                mappers.append(_start_mapper(f"new{kind}map", [str(pid), *text.split()]))
    finally:
        errors = [error for mapper in mappers if (error := _wait_for_mapper(*mapper))]  # they ran in parallel
    if errors:
        raise errors[0]


def _write(path: str, text: str) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(fd, text.encode())
    except OSError as error:
        error.filename = path
        raise
    finally:
        os.close(fd)


def _start_mapper(program: str, arguments: list[str]) -> tuple[str, int, int]:
    path = f"/usr/bin/{program}" if os.path.exists(f"/usr/bin/{program}") else program
    messages, stderr = os.pipe()
    try:
        pid = os.posix_spawnp(path, [program, *arguments], {}, file_actions=[(os.POSIX_SPAWN_DUP2, stderr, 2)])
    except OSError as error:
        os.close(messages)
        raise OSError(error.errno, f"{error.strerror}; install the package `uidmap`", program) from None
    finally:
        os.close(stderr)
    return program, pid, messages


def _wait_for_mapper(program: str, pid: int, messages: int) -> OSError | None:
    with open(messages, "rb") as stderr:
        poll = select.poll()
        poll.register(stderr, select.POLLIN)
        if poll.poll(MAPPER_TIMEOUT_S * 1000):
            message = stderr.read().decode(errors="replace").strip()
        else:
            os.kill(pid, _SIGKILL)
            message = f"timed out after {MAPPER_TIMEOUT_S:g} s"
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return OSError(errno.EPERM, message or f"exit status {status}", program) if status else None
