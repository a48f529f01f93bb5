"""How vagga fails, and with which exit status.

    ManorError
        VaggaError
            ConfigurationError    126   vagga.yaml, settings, no project
            UsageError            122   the command line; the owner check
            PreparationError      121   a build, a download, id maps, locks, an unknown command
                StepFailed              a program of a build step
            NeedsBuild             29   an image is wanted and may not be built
            UnknownVersion         29   a version depends on something that is not there yet
            SetupError            124   the container could not be set up, or its program not be started

`cli/main.py` prints the message behind `vagga: `. Warnings are printed by `warn`, each once in a run.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.vagga.redaction import redact_urls

FREE_SPACE_HINT: Final = "make room, for instance with `vagga _clean --unused`"
FULL_BYTES: Final = 1 << 20  # a disk with less room than this is the reason when a program fails


class VaggaError(ManorError):
    """Any failure that a user of vagga can cause and mend."""


class ConfigurationError(VaggaError):
    """vagga.yaml, a mixin or settings cannot be used, or there is no project."""

    exit_status = 126


class UsageError(VaggaError):
    """The command line makes no sense."""

    exit_status = 122


class PreparationError(VaggaError):
    """What is needed before the command could not be made."""

    exit_status = 121


class StepFailed(PreparationError):
    """A step's program failed or could not be started. `output` holds the last lines that it printed."""

    output = ""


class NeedsBuild(VaggaError):
    """An image is needed and may not be built."""

    exit_status = 29


class UnknownVersion(VaggaError):
    """A version depends on a file that is not there yet.

    Attributes:
        missing: its path in the project.
    """

    exit_status = 29

    def __init__(self, missing: str) -> None:
        self.missing = missing
        super().__init__(f"the version is not known before `{missing}` exists")


class SetupError(VaggaError):
    """The container could not be set up, or its program not be started."""

    exit_status = 124


class WorkerFailed(VaggaError):
    """What failed in another process of ours, with its message and exit status."""

    def __init__(self, message: str, exit_status: int) -> None:
        super().__init__(message)
        self.exit_status = exit_status


class Terminated(BaseException):
    """SIGTERM, as KeyboardInterrupt is SIGINT."""


@contextlib.contextmanager
def cleanup_on_signal() -> Iterator[None]:
    """In here INT and TERM raise, so that what is unfinished is removed; elsewhere they just end vagga.

    Only around waiting: while msgspec learns a type an exception out of nowhere crashes it.
    """

    def terminate(number: int, frame: object) -> None:
        raise Terminated

    wanted = {signal.SIGINT: signal.default_int_handler, signal.SIGTERM: terminate}
    before = {number: signal.getsignal(number) for number in wanted}
    for number, handler in wanted.items():
        if before[number] != signal.SIG_IGN:
            signal.signal(number, handler)
    try:
        yield
    finally:
        for number, earlier in before.items():
            signal.signal(number, earlier)


_warned: set[str] = set()
_quiet = False


def be_quiet() -> None:
    """From now on nothing but errors is told."""
    global _quiet
    _quiet = True


def is_quiet() -> bool:
    return _quiet


def warn(text: str) -> None:
    """Tell a user something that stops nobody; the same text once in a run."""
    if text not in _warned and not _quiet:
        _warned.add(text)
        print(f"vagga: warning: {redact_urls(text)}", file=sys.stderr, flush=True)


def full_disk(place: Path) -> str:
    """What to do if there is no room left; else nothing."""
    status = os.statvfs(place)
    free = status.f_bavail * status.f_frsize
    if free >= FULL_BYTES:
        return ""
    return f"no space left on the disk of {place} ({free >> 10} KiB are free); {FREE_SPACE_HINT}"


def describe_os_error(error: OSError) -> str:
    """A failure of the system in one line: path, the kernel's word, and what helps."""
    names = " -> ".join(str(name) for name in (error.filename, error.filename2) if name)
    text = f"{names}: {error.strerror or error}" if names else str(error.strerror or error)
    advice = {28: FREE_SPACE_HINT, 30: "the file system is mounted read-only"}
    return f"{text}; {advice[error.errno]}" if error.errno in advice else text
