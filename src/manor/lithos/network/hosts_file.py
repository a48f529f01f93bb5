"""Service names in a container's /etc/hosts.

The file is bind-mounted, so it must be changed in place while programs read it. Lines therefore never move: new ones
are appended, and an obsolete one is turned into a comment by overwriting its first character.

A container that may write to the file gets a copy in its own storage, where it cannot fill the node's /run.
`forward_hosts` repeats each change there, and treats that copy as hostile input.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from manor.host.kernel import process
from manor.host.kernel.rooted_paths import open_beneath_no_symlinks
from manor.host.lithos_files.state import Record

MARKER: Final = b"\n# Services, maintained by lithos\n"
COPIED: Final = "hosts.copied"  # beside `hosts`: its content as the container's own copy last received it
COPY_BYTES_MAX: Final = 2**20


def prepare_hosts(path: Path, fixed: Mapping[str, str], services: Mapping[str, str]) -> None:
    """Before the container starts: add both sets of names, and drop equal names that were copied from the host."""
    taken = {name.lower().encode() for name in (*fixed, *services)}
    if not taken or not path.exists():
        return
    lines = []
    for line in path.read_bytes().partition(MARKER)[0].splitlines():  # an earlier update may have listed more
        words = line.partition(b"#")[0].split()
        if names := [name for name in words[1:] if name.lower() not in taken]:
            lines.append(b" ".join([words[0], *names]))
    lines += [f"{address} {name}".encode() for name, address in fixed.items() if name not in services]
    path.write_bytes(b"".join(line + b"\n" for line in lines))
    update_hosts(path, services)


def update_hosts(path: Path, services: Mapping[str, str]) -> None:
    """Make the service section list exactly these names. Does nothing if the container has no such file."""
    with contextlib.suppress(FileNotFoundError), open(path, "r+b") as file:
        head, _, section = file.read().partition(MARKER)
        wanted = {line[1:]: line for name, address in services.items() if (line := f"{address} {name}\n".encode())}
        kept = [wanted.pop(line[1:], b"#" + line[1:]) for line in section.splitlines(keepends=True)]
        if (updated := b"".join([*kept, *wanted.values()])) != section:
            file.seek(len(head))
            file.write(MARKER + updated)


def forward_hosts(files: Path, record: Record) -> None:
    """Bring a container's own copy up to date, if it has one. What fails is tried again at the next call."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as opened:
        if (files / COPIED).read_bytes() == (hosts := (files / "hosts").read_bytes()) or record.init_pid is None:
            return
        opened.callback(os.close, root := os.open(f"/proc/{record.init_pid}/root", os.O_PATH))
        if process.start_time(record.init_pid) != record.init_start_time:
            return
        opened.callback(os.close, found := open_beneath_no_symlinks(root, "etc/hosts", os.O_PATH))
        if stat.S_ISREG(os.fstat(found).st_mode):
            merge_services(Path(f"/proc/self/fd/{found}"), hosts.partition(MARKER)[2])
            (files / COPIED).write_bytes(hosts)


def merge_services(copy: Path, section: bytes) -> None:
    """Give the service lines of a copy the state that they have in `section`. Other lines stay. Raises OSError."""
    ours = {line[1:]: line for line in section.splitlines(keepends=True)}
    with open(os.open(copy, os.O_RDWR | os.O_NONBLOCK), "r+b", buffering=0) as file:  # a lease must not block us
        text, offset = file.read(COPY_BYTES_MAX) or b"", 0
        for line in text.splitlines(keepends=True):
            if (wanted := ours.pop(line[1:], line)) != line:
                os.pwrite(file.fileno(), wanted[:1], offset)
            offset += len(line)
    if added := b"".join(line for line in ours.values() if not line.startswith(b"#")):
        with open(os.open(copy, os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK), "ab", buffering=0) as file:
            file.write(added if text.endswith(b"\n") else b"\n" + added)
