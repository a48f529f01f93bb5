"""What every subcommand works with: the node that is asked, how to print, and what can go wrong."""

from __future__ import annotations

import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlencode

from manor.config.errors import ManorError
from manor.http.client import Client, NoAnswer, Refused
from manor.ports import VERWALTER_PORT

URL: Final = f"http://127.0.0.1:{VERWALTER_PORT}"
TOKEN_BYTES_MAX: Final = 256


class BadUsage(ManorError):
    """--minutes up to 1440 would be right"""

    exit_status = 2


class ProblemsFound(ManorError):
    """Validation, replay or a simulation found something."""

    exit_status = 7


@dataclass(frozen=True, slots=True)
class Session:
    client: Client
    json: bool

    def get(self, path: str, **query: str | int | None) -> Any:
        """Below /v1; parts of the query that are None are left out."""
        given = {name: str(value) for name, value in query.items() if value is not None}
        return self.client.get(f"/v1/{quote(path)}{'?' if given else ''}{urlencode(given)}")

    def post(self, path: str, document: Any, node: str | None = None) -> Any:
        query = "" if node is None else f"?node={quote(node)}"
        return self.client.send("POST", f"/v1/{path}{query}", document)


def exit_status(error: ManorError) -> int:
    """4 where there is no leader, or nothing came in time."""
    if isinstance(error, NoAnswer) or (isinstance(error, Refused) and error.status in (503, 504)):
        return 4
    return error.exit_status


def print_json(document: Any) -> None:
    print(json.dumps(document, indent=2, ensure_ascii=False))


def read_token(file: Path | None) -> str | None:
    """Of the file, else of $VERWALTER_TOKEN (the token itself, or a path), else of ~/.config/manor/token if that is
    there. Raises BadUsage."""
    told = os.environ.get("VERWALTER_TOKEN")
    if file is None and told and "/" not in told:
        return _checked(told, "$VERWALTER_TOKEN")
    path = file or (Path(told) if told else None)
    default = Path.home() / ".config/manor/token"
    try:
        content = (path or default).read_bytes()[: 2 * TOKEN_BYTES_MAX]
    except FileNotFoundError:
        if path is None:
            return None
        raise BadUsage(f"{path}: no such file; it would hold a token") from None
    except OSError as error:
        raise BadUsage(f"{path or default}: {error.strerror}") from error
    return _checked(content.decode(errors="replace").strip(), str(path or default))


def _checked(token: str, source: str) -> str:
    if not token or len(token) > TOKEN_BYTES_MAX or any(not 0x21 <= ord(letter) <= 0x7E for letter in token):
        raise BadUsage(f"{source}: holds no token; one line as `verwalter-ctl token create` prints it")
    return token
