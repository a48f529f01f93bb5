"""Deploy and check the demo's second project, the visit counter of examples/compose."""

from __future__ import annotations

import re
import shutil
from functools import partial
from typing import Final

from manor.cli.demo.example_site import NAME, GuestBook, NotYet, StepFailed
from manor.cli.demo.wait import wait_until
from manor.deploy.packaging.sources import SHARE
from manor.http.client import Client

EXAMPLE: Final = SHARE / "examples/compose"
PORT: Final = 8001
RESPONDS_WITHIN_S: Final = 180.0


def deploy_counter(book: GuestBook) -> str:
    """Deploy it to the guest book's cluster, check that all nodes serve one shared count, and return its URL."""
    project = book.project.with_name("counter")
    shutil.copytree(EXAMPLE, project, ignore=shutil.ignore_patterns(".*"), dirs_exist_ok=True)
    book.manor("deploy", "--cluster", NAME, directory=project)
    urls = [f"http://{book.cluster.address(name)}:{PORT}/" for name in book.cluster.names]
    counts = [wait_until(url, partial(_visit, url), within_s=RESPONDS_WITHIN_S)[0] for url in urls * 2]
    if counts != sorted(set(counts)):
        raise StepFailed(f"the Compose project counted {counts}; expected rising numbers")
    return urls[0]


def _visit(url: str) -> int:
    response = Client(url).ask("GET", "/")
    if found := re.fullmatch(rb"Hello from Compose! You are visitor (\d+)\.\n", response.body):
        return int(found[1])
    raise NotYet(f"status {response.status}: {response.body[:100]!r}")
