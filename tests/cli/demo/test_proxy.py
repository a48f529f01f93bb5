"""The demo's reverse proxy: failover, request bodies and the documentation route."""

from __future__ import annotations

import contextlib
import urllib.request
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from manor.cli.demo import proxy
from tests.ports import free_port


class Nodes:
    """By name: the status that its agent answers with, or None where nobody listens."""

    token = None

    def __init__(self, **status: int | None) -> None:
        self.status = status

    def reachable(self) -> list[str]:
        return list(self.status)

    @contextlib.asynccontextmanager
    async def answer(self, node: str) -> AsyncIterator[Any]:
        if (status := self.status[node]) is None:
            raise ConnectionRefusedError

        async def read() -> bytes:
            return node.encode()

        yield SimpleNamespace(status=status, headers={}, read=read)


def test_pages_stay_with_a_node_that_knows(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = Nodes(node1=503, node2=200, node3=200)
    monkeypatch.setattr(
        proxy.DemoProxy, "_session", lambda _, node, port: SimpleNamespace(request=lambda *a, **k: nodes.answer(node))
    )
    port = free_port()

    def ask() -> str:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/v1/status", timeout=60) as answer:
            return str(answer.read().decode())

    with proxy.DemoProxy(nodes, nodes, "127.0.0.1", port, free_port()):  # type: ignore[arg-type]
        assert ask() == "node2", "node1 has just started"
        nodes.status["node1"] = 200
        assert ask() == "node2"
        nodes.status["node2"] = None
        assert [ask(), ask()] == ["node1", "node1"]


def test_the_book_is_read_and_nothing_beside_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "book/_static").mkdir(parents=True)
    (tmp_path / "book/index.html").write_text("In one screen")
    (tmp_path / "book/_static/book.css").write_text("p {}")
    (tmp_path / "secret").write_text("x")
    monkeypatch.setattr(proxy, "DOCUMENTATION", tmp_path / "book")
    first, style = proxy.serve_documentation(""), proxy.serve_documentation("_static/book.css")
    assert (first.text, first.content_type) == ("In one screen", "text/html")
    assert (style.text, style.content_type) == ("p {}", "text/css")
    assert [proxy.serve_documentation(name).status for name in ("../secret", "/etc/hostname", "nothing")] == [404] * 3


def test_a_large_request_body_is_forwarded_whole(monkeypatch):
    nodes, sizes, port = Nodes(node1=200), [], free_port()
    session = SimpleNamespace(request=lambda *_, data, **__: sizes.append(len(data)) or nodes.answer("node1"))
    monkeypatch.setattr(proxy.DemoProxy, "_session", lambda *_: session)
    with proxy.DemoProxy(nodes, nodes, "127.0.0.1", port, free_port()):
        urllib.request.urlopen(f"http://127.0.0.1:{port}/", bytes(3_000_000), timeout=60).close()
    assert sizes == [3_000_000]
