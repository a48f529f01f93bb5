"""What all subcommands share: the API client, the output format, the token and the error types."""

from __future__ import annotations

import json
import os
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeVar
from urllib.parse import quote, urlencode

import msgspec

from manor.config.errors import ManorError
from manor.http.client import Client, ClientError, NoAnswer, Refused
from manor.ports import VERWALTER_PORT

T = TypeVar("T")

URL: Final = f"http://127.0.0.1:{VERWALTER_PORT}"
TOKEN_BYTES_MAX: Final = 256


class BadUsage(ManorError):
    """The command line is invalid."""

    exit_status = 2


class ProblemsFound(ManorError):
    """A validation, replay or simulation failed."""

    exit_status = 7


@dataclass(frozen=True, slots=True)
class Session:
    client: Client
    json: bool
    target: tuple[str, ...] = ()  # the options with which the user chose the cluster

    def suggest(self, *words: str) -> str:
        """Return a `verwalter-ctl` command line that reaches the same cluster."""
        return shlex.join(["verwalter-ctl", *self.target, *words])

    def fetch(self, path: str, into: type[T], **query: str | int | None) -> T:
        """GET a path below /v1 and decode the response into the type `into`."""
        try:
            return msgspec.convert(self.get(path, **query), into)
        except msgspec.ValidationError as error:
            raise ClientError(f"{self.client.url}/v1/{path}: unexpected response: {error}") from error

    def get(self, path: str, **query: str | int | None) -> Any:
        """GET a path below /v1, leaving out parameters that are None."""
        given = {name: str(value) for name, value in query.items() if value is not None}
        return self.client.get(f"/v1/{quote(path)}{'?' if given else ''}{urlencode(given)}")

    def post(self, path: str, document: Any, node: str | None = None) -> Any:
        query = "" if node is None else f"?node={quote(node)}"
        return self.client.send("POST", f"/v1/{path}{query}", document)


def exit_status(error: ManorError) -> int:
    """Return 4 if there is no leader or the request timed out, else the error's own status."""
    if isinstance(error, NoAnswer) or (isinstance(error, Refused) and error.status in (503, 504)):
        return 4
    return error.exit_status


def print_json(document: Any) -> None:
    print(json.dumps(msgspec.to_builtins(document), indent=2, ensure_ascii=False))


def read_token(file: Path | None) -> str | None:
    """Read the token from `file`, $VERWALTER_TOKEN (a token or a path) or ~/.config/manor/token. Raises BadUsage."""
    from_environment = os.environ.get("VERWALTER_TOKEN")
    if file is None and from_environment and "/" not in from_environment:
        return _checked(from_environment, "$VERWALTER_TOKEN")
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
        raise BadUsage(f"{source}: not a token; expected one line as `verwalter-ctl token create` prints it")
    return token
