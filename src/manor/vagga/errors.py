"""vagga's errors with their exit statuses, and warnings.

    VaggaError
        ConfigurationError    126   vagga.yaml, settings, no project
        UsageError            122   the command line; the owner check
        PreparationError      121   a build, a download, id maps, locks, an unknown command
            StepFailed              a program of a build step
        NeedsBuild             29   an image is missing and building is not allowed
        UnknownVersion         29   an input file does not exist yet
        SetupError            124   the container or its program could not be started

`cli/main.py` prints the message after `vagga: `.

manor generates the containers of a Compose project, whose user knows only its services. So manor labels each container
with those. A build with labels speaks as manor, and leaves out vagga's steps and the programs behind them.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.vagga.redaction import redact_urls

FREE_SPACE_HINT: Final = "free some, for example with `vagga _clean --unused`"
# With less free space than this, a failed step is blamed on the disk.
FULL_BYTES: Final = 1 << 20


class VaggaError(ManorError):
    """An error that the user can fix."""


class ConfigurationError(VaggaError):
    """vagga.yaml, a mixin or settings cannot be used, or there is no project."""

    exit_status = 126


class UsageError(VaggaError):
    """The command line is invalid."""

    exit_status = 122


class PreparationError(VaggaError):
    """A build or another preparation for the command failed."""

    exit_status = 121


class StepFailed(PreparationError):
    """A step's program failed or could not be started. `output` holds the last lines that it printed."""

    output = ""


class NeedsBuild(VaggaError):
    """An image is missing or outdated, and building is not allowed."""

    exit_status = 29


class UnknownVersion(VaggaError):
    """A version cannot be computed, because the input file `missing` does not exist yet."""

    exit_status = 29

    def __init__(self, missing: str) -> None:
        self.missing = missing
        super().__init__(f"the version is not known before `{missing}` exists")


class SetupError(VaggaError):
    """The container or its program could not be started."""

    exit_status = 124


class WorkerFailed(VaggaError):
    """An error from a child process of vagga, with its message and exit status."""

    def __init__(self, message: str, exit_status: int) -> None:
        super().__init__(message)
        self.exit_status = exit_status


class Terminated(BaseException):
    """Raised for SIGTERM, as KeyboardInterrupt is for SIGINT."""


@contextlib.contextmanager
def cleanup_on_signal() -> Iterator[None]:
    """Turn SIGINT and SIGTERM into exceptions, so that temporary files are removed. Elsewhere they kill vagga.

    Use it only around waiting: an asynchronous exception crashes msgspec while it compiles a type.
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
_labels: dict[str, str] = {}


def be_quiet() -> None:
    """Suppress all output except errors."""
    global _quiet
    _quiet = True


def is_quiet() -> bool:
    return _quiet


def use_labels(labels: Mapping[str, str]) -> None:
    """Set the containers' labels for this process and the workers that it forks."""
    _labels.clear()
    _labels.update(labels)


def label_options(labels: Mapping[str, str]) -> list[str]:
    """Return the options of `vagga _build` that set these labels."""
    return [f"--label={container}={label}" for container, label in labels.items()]


def label_of(container: str) -> str | None:
    return _labels.get(container)


def name_container(container: str) -> str:
    return _labels.get(container, f"container `{container}`")


def notice(text: str) -> str:
    """Mark a line as our own, among the output of a build's programs."""
    return f"{'manor' if _labels else 'vagga'}: {text}"


def describe_failure(program: str, cause: str) -> str:
    return cause if _labels else f"{program} failed: {cause}"


def warn(text: str) -> None:
    """Print a warning, once per run."""
    if text not in _warned and not _quiet:
        from manor.config.findings import warning_text

        _warned.add(text)
        print(notice(warning_text(redact_urls(text))), file=sys.stderr, flush=True)


def has_warned() -> bool:
    return bool(_warned)


def full_disk(place: Path) -> str:
    """Return a message with the remedy if the disk is full, else an empty string."""
    status = os.statvfs(place)
    free = status.f_bavail * status.f_frsize
    if free >= FULL_BYTES:
        return ""
    return f"no space left on the disk of {place} ({free >> 10} KiB are free); {FREE_SPACE_HINT}"


def describe_os_error(error: OSError) -> str:
    """Format an OSError as one line: path, cause and, where known, remedy."""
    names = " -> ".join(str(name) for name in (error.filename, error.filename2) if name)
    text = f"{names}: {error.strerror or error}" if names else str(error.strerror or error)
    advice = {28: FREE_SPACE_HINT, 30: "the file system is mounted read-only"}
    return f"{text}; {advice[error.errno]}" if error.errno in advice else text
