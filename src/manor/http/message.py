"""The request and response types that handlers see. No I/O."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import unquote_plus

from manor.http.errors import HttpProblem
from manor.http.formats import Format
from manor.http.trust.tokens import Identity


@dataclass(frozen=True, slots=True)
class Request:
    """One request that passed every check of the service."""

    method: str  # GET for a HEAD too
    path: str  # decoded, without the suffix that chose the format
    format: Format
    parameters: Mapping[str, str]  # of the route's pattern, decoded
    query: Mapping[str, str]  # of the query string, decoded; the first value of a repeated name
    headers: Mapping[str, str]  # case-insensitive
    body: bytes
    remote: str  # the client's IP address
    identity: Identity | None  # None only on public routes
    query_string: str = ""  # as sent
    query_lists: Mapping[str, Sequence[str]] = field(default_factory=dict)  # like `query`, with all values of a name

    def json(self) -> Any:
        """The body as plain data.

        Raises:
            HttpProblem: 400 with the position of what is wrong.
        """
        try:
            document = json.loads(self.body, parse_constant=_no_constant)
            json.dumps(document, ensure_ascii=False).encode()  # rejects lone surrogates
            return document
        except json.JSONDecodeError as error:
            text = f"body:{error.lineno}:{error.colno}: {_lower(error.msg)}; expected a JSON document"
            raise HttpProblem(400, text, details={"position": error.pos}) from error
        except UnicodeEncodeError as error:
            raise HttpProblem(400, "the body has a lone surrogate", details={"position": error.start}) from error
        except UnicodeDecodeError as error:
            text = f"the body is not valid UTF-8 at byte {error.start}"
            raise HttpProblem(400, text, details={"position": error.start}) from error
        except RecursionError as error:
            raise HttpProblem(400, "the body is nested too deeply", details={"position": 0}) from error
        except ValueError as error:  # NaN, or a number of a thousand digits
            raise HttpProblem(400, f"the body is not valid JSON: {error}", details={"position": 0}) from error


@dataclass(frozen=True, slots=True)
class Response:
    """A response with its own status, headers or content type. Set one of `data`, `body` and `file`."""

    data: Any = None  # encoded in the requested format
    body: bytes | None = None  # sent as it is, with `content_type`
    file: Path | None = None  # sent from the disk; supports range and conditional requests
    status: int = 200
    content_type: str | None = None
    headers: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class AuditRecord:
    """A state-changing request and its outcome, for the audit log."""

    method: str
    path: str  # raw, with the query
    remote: str
    identity: Identity | None
    body: bytes  # empty if it was refused before its body was read
    status: int


def parse_query(text: str) -> dict[str, list[str]]:
    """Decode a query string or form. Equals `parse_qs` with blank values kept, but skips what needs no decoding."""
    found: dict[str, list[str]] = {}
    for pair in text.split("&"):
        name, _, value = pair.partition("=")
        if "%" in pair or "+" in pair:
            name, value = unquote_plus(name), unquote_plus(value)
        if pair:
            found.setdefault(name, []).append(value)
    return found


def _no_constant(name: str) -> Any:
    raise ValueError(f"`{name}` is not a JSON value")


def _lower(text: str) -> str:
    return text[:1].lower() + text[1:]
