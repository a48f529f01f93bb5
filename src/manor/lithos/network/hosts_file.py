"""Service names in a container's /etc/hosts.

The file is bind-mounted, so it must be changed in place while programs read it. Lines therefore never move: new ones
are appended, and an obsolete one is turned into a comment by overwriting its first character.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

MARKER: Final = b"\n# Services, maintained by lithos\n"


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
