"""HTTP error responses. Handlers raise `HttpProblem`, and the service formats it in the agent's API style."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from manor.config.errors import ManorError

CODES: Final[Mapping[int, str]] = {
    400: "bad-request",
    401: "not-authenticated",
    403: "forbidden",
    404: "not-found",
    405: "method-not-allowed",
    408: "timeout",
    409: "conflict",
    413: "too-large",
    415: "content-type",
    416: "range",
    422: "unprocessable",
    429: "too-many",
    431: "headers-too-large",
    500: "bug",
    501: "not-supported",
    503: "unavailable",
    504: "timeout",
    507: "no-space",
}


class HttpProblem(ManorError):
    """A status of 400 or above, with a one-line message and a machine-readable code.

    Args:
        code: defaults to the entry in `CODES`.
        details: extra fields of the response body, such as `position` or `leader`.
    """

    def __init__(
        self,
        status: int,
        text: str,
        *,
        code: str | None = None,
        details: Mapping[str, Any] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(text)
        self.status = status
        self.text = text
        self.code = code or CODES.get(status, "error")
        self.details = dict(details or {})
        self.headers = dict(headers or {})
