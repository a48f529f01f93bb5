"""Find out whether a program that runs as PID 1 would notice a signal.

The kernel discards a signal for PID 1 unless the process handles it, blocks it or waits for it. A supervisor need not
sit out the grace period of a program that cannot know that it should stop.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

_RT_SIGTIMEDWAIT: Final = {"x86_64": "128", "aarch64": "137"}  # the system call's number
_MASKS: Final = ("SigBlk", "SigIgn", "SigCgt")
_SWITCHES: Final = ("voluntary_ctxt_switches", "nonvoluntary_ctxt_switches")


def discards_signal(pid: int, number: int) -> bool:
    """Return whether the process is a PID 1 that has made no provision for the signal. False if that is uncertain."""
    try:
        return _status(pid)["NSpid"].split()[-1] == "1" and lacks_handler(pid, number)
    except OSError:
        return False


def lacks_handler(pid: int, number: int) -> bool:
    """Return whether the process has made no provision for the signal. False if that is uncertain."""
    try:
        before = _status(pid)
        call = Path(f"/proc/{pid}/syscall").read_text().split()[0]
        after = _status(pid)
    except OSError:
        return False
    # While a process waits in sigtimedwait(2), as tini does, the awaited signals appear in none of its masks.
    may_wait = call in ("running", _RT_SIGTIMEDWAIT.get(os.uname().machine, call))
    has_run = after["State"].startswith("R") or any(before.get(name) != after.get(name) for name in _SWITCHES)
    if may_wait or has_run:
        return False
    return not any(int(after[mask], 16) >> (number - 1) & 1 for mask in _MASKS)


def _status(pid: int) -> dict[str, str]:
    lines = Path(f"/proc/{pid}/status").read_text(errors="replace").split("\n")
    return {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}
