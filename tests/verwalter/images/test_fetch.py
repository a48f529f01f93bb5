"""Fetching an image from simulated peers."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from manor.model.delivery_errors import BadUsage, Busy, DeliveryError, ImageMalformed, NameTaken
from manor.verwalter.errors import Errors
from manor.verwalter.images import fetch


@pytest.mark.parametrize(
    ("trouble", "is_told"),
    [
        (Busy("beta sends to others"), False),
        (DeliveryError("gone"), True),
        (BadUsage("the sandbox's file is invalid"), True),
        (NameTaken("other contents"), True),
        (ImageMalformed("a device"), True),
    ],
)
@pytest.mark.parametrize("ends", [True, False])
def test_a_failure_is_retried_and_reported_until_the_fetch_ends(monkeypatch, trouble, is_told, ends):
    clock = iter(range(10_000))  # each reading takes a second
    monkeypatch.setattr(fetch, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    monkeypatch.setattr(fetch, "BACKOFF_RANGE_S", (0.0, 0.0))
    monkeypatch.setattr(fetch, "DISK_RETRY_S", 0.0)
    errors, told, tries, committed = Errors(), [], iter(range(100 if ends else 10_000)), []
    members = {"beta": SimpleNamespace(id="beta", hostname="beta", address="10.0.0.2")}
    node: Any = SimpleNamespace(errors=errors, membership=SimpleNamespace(members=members))
    parts: Any = SimpleNamespace(report_change=lambda: None, missing=list)
    parts.receiver = parts
    here = fetch.Fetcher(node, parts, parts)
    parts.begin, parts.commit = AsyncMock(return_value={"state": "wanted"}), lambda *image: committed.append(image)

    async def ask(*_: Any) -> bytes:
        return b"manifest"

    async def transfer(*_: Any) -> None:
        told.append(errors.sources("delivery") == ["site/app.1"])
        if next(tries, None) is not None:
            raise trouble

    parts.request = ask
    monkeypatch.setattr(here, "_transfer", transfer)
    asyncio.run(here._fetch("site", "app.1", "0" * 64, {"beta"}))
    assert any(told) is is_told
    assert len(committed) == ends
    assert "delivery" not in errors, "it is here now, or nobody needs it"
