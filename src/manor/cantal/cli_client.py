"""HTTP client and output formatting for the `cantal` command."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, TypeVar
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from manor.config.errors import ManorError, visible
from manor.config.ports import CANTAL_PORT
from manor.http.client import Client, NotAuthorised

PORT: Final = CANTAL_PORT
DEFAULT_URL: Final = f"http://127.0.0.1:{PORT}"
DEFAULT_TOKEN_FILE: Final = "~/.config/manor/token"
FORM: Final = {"Content-Type": "application/x-www-form-urlencoded"}
BARS: Final = "▁▂▃▄▅▆▇█"

T = TypeVar("T")


class _Status(msgspec.Struct):
    id: str


class _PrometheusResponse(msgspec.Struct):
    data: Any
    warnings: list[str] = []
    infos: list[str] = []


def decode_response(document: object, into: type[T]) -> T:
    try:
        return msgspec.convert(document, into)
    except msgspec.ValidationError as error:
        raise ManorError(f"not a response from a cantal agent: {error}") from error


class Agent:
    """The agent that a command talks to. Query warnings are printed to standard error."""

    def __init__(self, options: argparse.Namespace, reach: Callable[[str], Client] | None = None) -> None:
        file: Path | None = options.token_file
        if reach is not None and options.cluster is not None:
            client = reach(options.cluster)
        else:
            client = Client(options.url, default_port=PORT)
            default = Path(DEFAULT_TOKEN_FILE).expanduser()
            file = file or (default if default.exists() else None)
        if file is not None:
            try:
                client = replace(client, token=file.read_text().strip())
            except OSError as error:
                raise ManorError(f"{file}: {error.strerror}") from error
        self._client = client
        self._as_json: bool = options.json

    def set_timeout(self, seconds: float) -> None:
        self._client = replace(self._client, answer_within_s=seconds)

    def get(self, path: str) -> object:
        """Return the whole response, which `--json` prints. Read it with `decode_response`."""
        return self._client.get(path, object)

    def send(self, method: str, path: str, body: Any = None) -> object:
        """Request a change. Without a token, a user who can read the cluster key (root) signs with that."""
        try:
            return self._client.send(method, path, body, object)
        except NotAuthorised:
            from manor.http.trust.keys import CLUSTER_KEY_FILE
            from manor.http.trust.requests import sign_as_this_machine

            node_id = self._client.get("/v1/status", _Status).id
            signer = sign_as_this_machine(CLUSTER_KEY_FILE, purpose="peer", node_id=node_id)
            if signer is None or self._client.token is not None:
                raise
            return replace(self._client, signer=signer).send(method, path, body, object)

    def has_shown(self, document: Any) -> bool:
        """Print the raw document and return True if `--json` was given."""
        if self._as_json:
            print(json.dumps(document))
        return self._as_json

    def prometheus(self, path: str, arguments: Sequence[tuple[str, str]]) -> Any:
        """Call the Prometheus API and return `data`. With `--json`, print the response and return None."""
        form = urlencode(arguments).encode()
        answer = self._client.ask("POST", f"/api/v1/{path}", form, headers=FORM)
        if "error" in answer.problem:
            self._client.check("POST", f"/api/v1/{path}", answer)
        response = self._client.decoded("POST", path, answer, _PrometheusResponse)
        for text in (*response.warnings, *response.infos):
            print(f"cantal: {text}", file=sys.stderr)
        if self._as_json:
            sys.stdout.write(answer.body.decode() + "\n")
            return None
        return response.data


# -- output formatting -------------------------------------------------------------------------------------------------


def format_series(labels: Mapping[str, str]) -> str:
    """`up{instance="alpha",job="node"}`"""
    pairs = ",".join(f'{name}="{visible(text)}"' for name, text in labels.items() if name != "__name__")
    return labels.get("__name__", "") + (f"{{{pairs}}}" if pairs or "__name__" not in labels else "")


def sparkline(values: Sequence[float]) -> str:
    least, most = min(values, default=0.0), max(values, default=0.0)
    over = (most - least) or 1.0
    return "".join(BARS[int((value - least) / over * (len(BARS) - 1))] if value == value else " " for value in values)
