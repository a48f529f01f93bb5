"""What to tell someone who starts a Linux-only command on another system."""

from __future__ import annotations

import os
import sys
from typing import Final

_NODE: Final = "`manor setup` installs it on the nodes"
_REMEDIES: Final = {
    "manor up": "use `docker compose up` here, or `manor deploy` for a cluster",
    "manor demo": "run it in a Linux virtual machine",
    "vagga": "run it in a Linux virtual machine",
    "cantal-agent": _NODE,
    "verwalter": _NODE,
    "verwalter-render": _NODE,
    **{f"lithos_{name}": _NODE for name in ("tree", "check", "switch", "cmd", "ps", "clean")},
}


def is_linux_only(command: str) -> bool:
    return command in _REMEDIES


def exit_if_linux_only(argv: list[str]) -> None:
    """Exit with one line if this command line needs Linux. Call it elsewhere, before the command's imports fail."""
    program, *words = argv or [""]
    command = os.path.basename(program)
    if command == "manor" and words:
        command = f"manor {words[0]}"
    if is_linux_only(command):
        sys.exit(f"{command}: needs Linux; {_REMEDIES[command]}")
