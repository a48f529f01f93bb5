"""Tell a health check that cannot be executed from one that has run and failed."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

_STATUSES: Final = {126: "not executable", 127: "not found"}  # of manor-init, and of POSIX shells
_HIDES_STATUS: Final = re.compile(r"\s*(?P<program>[\w./-]+)(\s((?!\|\|)[^;\n])*)?\|\|\s*(exit 1|false)[;\s]*")


def why_not_executed(command: Sequence[str], status: int, first_line: str) -> str | None:
    """Return the cause, if a failed command's program never ran. It quotes nothing, because of secrets.

    The usual `curl … || exit 1` hides the status, so there the shell's complaint about that program counts.
    """
    if status in _STATUSES:
        return f"its program is {_STATUSES[status]}"
    script = _HIDES_STATUS.fullmatch(command[-1]) if list(command[-2:-1]) == ["-c"] else None
    if script is None:
        return None
    causes = "(command )?not found|No such file or directory|Permission denied"
    complaint = rf"\S*sh: ((line )?1: )?{re.escape(script['program'])}: ({causes})"
    return "its program is not found or not executable" if re.fullmatch(complaint, first_line) else None
