"""How a node gets an image from others, without others: what they answer is made up."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from manor.delivery.errors import Busy, DeliveryError
from manor.verwalter.errors import Errors
from manor.verwalter.images import service


@pytest.mark.parametrize(("trouble", "is_told"), [(Busy("beta sends to others"), False), (DeliveryError("gone"), True)])
def test_who_waits_for_a_free_source_does_not_fail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trouble: DeliveryError, is_told: bool
) -> None:
    """Nodes that waited for more than ten seconds used to be told as failed, and `manor push` gave up."""
    clock = iter(range(10_000))  # each look at it takes a second
    monkeypatch.setattr(service, "time", SimpleNamespace(monotonic=lambda: next(clock)))
    monkeypatch.setattr(service, "AGAIN_S", (0.0, 0.0))
    errors, told, tries = Errors(), [], iter(range(20))
    members = {"beta": SimpleNamespace(id="beta", hostname="beta", address="10.0.0.2")}
    node: Any = SimpleNamespace(errors=errors, membership=SimpleNamespace(members=members))
    options: Any = SimpleNamespace(storage_dir=tmp_path, config_dir=tmp_path)
    parts: Any = SimpleNamespace(look_at_images_soon=lambda: None)
    here = service.ImageService(node, parts, parts, parts, options)
    here.reporter = parts
    here.receiver = parts
    parts.begin, parts.commit = lambda *_: {"state": "wanted"}, lambda *_: None

    async def ask(*_: Any) -> bytes:
        return b"manifest"

    async def transfer(*_: Any) -> None:
        told.append("delivery" in errors)
        if next(tries, None) is not None:
            raise trouble

    monkeypatch.setattr(here, "_ask", ask)
    monkeypatch.setattr(here, "_transfer", transfer)
    asyncio.run(here._fetch("site", "app.1", "0" * 64, {"beta"}))
    assert any(told) is is_told
    assert "delivery" not in errors, "it is here now"
