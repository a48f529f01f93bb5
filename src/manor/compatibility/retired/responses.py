"""The released functions that took or returned a response as plain JSON."""

from __future__ import annotations

from typing import Any

import msgspec

from manor.delivery.releases import Publication


def as_publication(response: object) -> Publication:
    return msgspec.convert(response, Publication)


def role(self: Any, name: str, on: str | None = None) -> Any:
    """The method of the demo's `GuestBook`."""
    return self.verwalter(on or self.living()[0]).get("/v1/roles").get(name) or {}
