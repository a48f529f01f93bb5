"""What all subcommands share: the API client, the output format and the exit statuses."""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from typing import Any, TypeVar
from urllib.parse import quote, urlencode

import msgspec

from manor.config.errors import ManorError
from manor.http.client import Client, ClientError, NoAnswer, Refused

T = TypeVar("T")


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
        """GET the whole response of a path below /v1, as `--json` prints it. Parameters that are None are left out."""
        given = {name: str(value) for name, value in query.items() if value is not None}
        return self.client.get(f"/v1/{quote(path)}{'?' if given else ''}{urlencode(given)}", object)

    def post(self, path: str, document: Any, node: str | None = None) -> Any:
        query = "" if node is None else f"?node={quote(node)}"
        return self.client.send("POST", f"/v1/{path}{query}", document, object)


def exit_status(error: ManorError) -> int:
    """Return 4 if there is no leader or the request timed out, else the error's own status."""
    if isinstance(error, NoAnswer) or (isinstance(error, Refused) and error.status in (503, 504)):
        return 4
    return error.exit_status
