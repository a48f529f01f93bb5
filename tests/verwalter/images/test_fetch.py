"""Fetching an image from simulated peers."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from manor.delivery.errors import Busy, DeliveryError
from manor.verwalter.errors import Errors
from manor.verwalter.images import fetch


@pytest.mark.parametrize(("trouble", "is_told"), [(Busy("beta sends to others"), False), (DeliveryError("gone"), True)])
def test_waiting_for_a_busy_source_is_not_a_failure(
    monkeypatch: pytest.MonkeyPatch, trouble: DeliveryError, is_told: bool
) -> None:
    clock = iter(range(10_000))  # each reading takes a second
    monkeypatch.setattr(fetch, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    monkeypatch.setattr(fetch, "BACKOFF_RANGE_S", (0.0, 0.0))
    errors, told, tries = Errors(), [], iter(range(100))
    members = {"beta": SimpleNamespace(id="beta", hostname="beta", address="10.0.0.2")}
    node: Any = SimpleNamespace(errors=errors, membership=SimpleNamespace(members=members))
    parts: Any = SimpleNamespace(report_change=lambda: None)
    parts.receiver = parts
    here = fetch.Fetcher(node, parts, parts, parts)
    parts.begin, parts.commit = lambda *_: {"state": "wanted"}, lambda *_: None

    async def ask(*_: Any) -> bytes:
        return b"manifest"

    async def transfer(*_: Any) -> None:
        told.append("delivery" in errors)
        if next(tries, None) is not None:
            raise trouble

    parts.request = ask
    monkeypatch.setattr(here, "_transfer", transfer)
    asyncio.run(here._fetch("site", "app.1", "0" * 64, {"beta"}))
    assert any(told) is is_told
    assert "delivery" not in errors, "it is here now"
