"""What the command lines of `manor` and `verwalter-ctl` share: the default URL, the token, and durations."""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.config.ports import VERWALTER_PORT
from manor.config.units import parse_duration

URL: Final = f"http://127.0.0.1:{VERWALTER_PORT}"
TOKEN_BYTES_MAX: Final = 256


class BadUsage(ManorError):
    """The command line is invalid."""

    exit_status = 2


def duration(text: str) -> float:
    """Parse an argument such as `90d` into seconds."""
    try:
        return parse_duration(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def token_variable() -> str | None:
    """Return the name of the environment variable that has a token or its path, if one does."""
    return next(filter(os.environ.get, ("MANOR_TOKEN", "VERWALTER_TOKEN")), None)


def read_token(file: Path | None) -> str | None:
    """Read the token from `file`, the `token_variable` or ~/.config/manor/token. Raises BadUsage."""
    variable = token_variable()
    from_environment = variable and os.environ[variable]
    if file is None and from_environment and "/" not in from_environment:
        return _checked(from_environment, f"${variable}")
    path = file or (Path(from_environment) if from_environment else None)
    default = Path.home() / ".config/manor/token"
    try:
        content = (path or default).read_bytes()[: 2 * TOKEN_BYTES_MAX]
    except FileNotFoundError:
        if path is None:
            return None
        raise BadUsage(f"{path}: token file not found") from None
    except OSError as error:
        raise BadUsage(f"{path or default}: {error.strerror}") from error
    return _checked(content.decode(errors="replace").strip(), str(path or default))


def _checked(token: str, source: str) -> str:
    if not token or len(token) > TOKEN_BYTES_MAX or any(not 0x21 <= ord(letter) <= 0x7E for letter in token):
        raise BadUsage(f"{source}: not a token; expected one line as `manor token create` prints it")
    return token
