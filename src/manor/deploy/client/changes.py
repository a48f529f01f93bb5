"""What the running command has changed so far, and what it has not. `cli/runner.py` prints it if the command fails.

A subject, such as a service, has one line: the latest that was recorded.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

import msgspec

from manor.config.errors import ManorError

NONE_MADE: Final = "nothing was changed"  # for `Command.interrupted`, if the command records all its changes


class _Record(msgspec.Struct, frozen=True):
    text: str
    is_made: bool
    is_loss: bool = False


_records: dict[str, _Record] = {}


def pending(subject: str, text: str) -> None:
    """Record what has not changed yet, as in "web was not restarted"."""
    _records[subject] = _Record(text, is_made=False)


def made(subject: str, text: str) -> None:
    _records[subject] = _Record(text, is_made=True)


def lost(volume: str, text: str) -> None:
    """Record that a volume has lost writes. The command then fails, unless it goes on to replace or delete that."""
    _records[volume] = _Record(text, is_made=True, is_loss=True)


def require_no_loss() -> None:
    if volumes := [subject for subject, record in _records.items() if record.is_loss]:
        raise ManorError(f"the command is complete, but writes to {', '.join(volumes)} were lost")


@contextlib.contextmanager
def attempt(subject: str, text: str) -> Iterator[None]:
    """Record the change that a block requests, unless it is refused. Without a response, it may have been made."""
    try:
        yield
    except (KeyboardInterrupt, ManorError) as error:
        if isinstance(error, KeyboardInterrupt) or may_have_arrived(error):
            made(subject, f"not confirmed, but the request may have arrived: {text}")
        raise
    made(subject, text)


def forget(subject: str) -> None:
    _records.pop(subject, None)


def clear() -> None:
    _records.clear()


def any_made() -> bool:
    return any(record.is_made for record in _records.values())


def is_made(subject: str) -> bool:
    return subject in _records and _records[subject].is_made


def unchanged() -> str:
    """Return what to say after a step that has changed no volume. An earlier step may have changed something else."""
    return "no volume was replaced" if any_made() else NONE_MADE


def describe() -> list[str]:
    """Return the lines, first those of the changes that were made."""
    records = sorted(_records.values(), key=lambda record: not record.is_made)
    return list(dict.fromkeys(record.text for record in records))


def may_have_arrived(error: ManorError) -> bool:
    """Return whether a request may have had its effect, although it has failed."""
    from manor.http.client import NoConnection, Refused  # commands that need no cluster start without it

    if isinstance(error, Refused):
        return error.status >= 500 and error.document.get("code") != "not-leader"
    return isinstance(error, NoConnection)
