"""Each everyday command, and each request of the web UI, on a small project and on one that is ten times as large.

The project has one node, and grows in services, volumes, log lines, stored files and releases. Where Docker Compose has
the same command, it runs the same project on its own node, over SSH. Both keep their SSH connection open.
The larger project may take ten times as long, because its job is that much larger.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import subprocess
import tempfile
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from benchmarks.against_docker import PEER, Docker
from benchmarks.measure import Row, Size, in_turn, seconds
from manor.deploy.provision.clusters import DEFAULT, Cluster
from tests.cli.demo import docker
from tests.cli.demo.machines import machines
from tests.deploy.compose.deployment import Deployer
from tests.vagga.oci_images import busybox_layer, write_layout

GROWTH = 10
SERVICES, LOG_LINES, FILES, RELEASES = 3, 2000, 100, 2


class Case(NamedTuple):
    words: str
    in_docker: bool = True
    at_most: float | None = None
    # This runs after each try, untimed.
    undo: str = ""


CASES = (
    Case("config"),
    Case("ps", at_most=1.0),
    Case("logs --tail all", at_most=1.0),
    Case("logs --tail 10 web"),
    Case("exec -T web busybox true", at_most=1.0),
    Case("run --rm -T web busybox true"),
    Case("top"),
    Case("cp web:/files copied"),
    Case("restart s1"),
    Case("stop s1", undo="start s1"),
    Case("kill -s CONT s1"),
    Case("scale web=2", undo="scale web=1"),
    *(
        Case(words, in_docker=False)
        for words in ("status", "releases", "deploy --dry-run", "volumes", "env list", "node list", "certificate list")
    ),
)
PAGES = (
    "status", "problems", "projects", "projects/app", "roles", "nodes", "instances", "decisions", "explain/app",
    "logs/deployments", "logs/output/app", "volume-sizes/app",
)  # fmt: skip


def compose_file(image: str, scale: int, release: int) -> str:
    serve = "trap exit TERM; busybox httpd -p 80; while :; do busybox sleep 1000 & wait; done"
    fill = f"busybox mkdir -p /files; for n in $$(busybox seq {FILES * scale}); do echo $$n > /files/$$n; done"
    common = f"image: '{image}', expose: [80], restart: always"
    # manor also shows the output of earlier releases, which Docker deletes.
    lines_logged = LOG_LINES * scale if release == 0 else 0
    web = f"busybox --install -s /bin; {fill}; busybox seq {lines_logged}; {serve}"
    others = range(1, SERVICES * scale)
    lines = [
        "name: app\nservices:",
        f"  web: {{{common}, command: [sh, -c, '{web}'], environment: {{RELEASE: {release}}}}}",
        *(f"  s{n}: {{{common}, command: [sh, -c, '{serve}'], volumes: ['v{n}:/data']}}" for n in others),
        f"volumes: {{{', '.join(f'v{n}: {{}}' for n in others)}}}",
    ]
    return "\n".join(lines) + "\n"


def run(size: Size) -> Iterable[Row]:
    scales, runs = ((1, GROWTH), 5) if size is Size.FULL else ((1,), 1)
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="manor-bench-", dir="/var/tmp")))
        user = Deployer(stack.enter_context(machines(1)), home, trust=None)
        peer = Docker(stack.enter_context(docker.docker_node()))
        user.manor(home, "setup", *user.cluster.names)
        stack.enter_context(mock.patch.dict(os.environ, user.environ))
        project = home / "app"
        write_layout(project / "images/busybox", [busybox_layer()])
        peer.load(project)
        small: dict[str, float] = {}
        for scale in scales:
            for release in reversed(range(RELEASES * scale)):
                (project / "compose.yaml").write_text(compose_file("oci:images/busybox", scale, release))
                user.manor(project, "deploy")
            (peer.directory(project) / "compose.yaml").write_text(compose_file("busybox", scale, 0))
            peer.deploy(project)
            for row in (*_command_rows(user, peer, project, runs), *_page_rows(runs)):
                first = small.setdefault(row.what, row.ours)
                if scale == 1:
                    yield row
                    continue
                if row.peers:
                    yield Row(f"{row.what}, large", row.ours, row.unit, row.peer, row.peers, at_most=row.at_most)
                yield Row(f"{row.what}, growth", row.ours, row.unit, "the small project", first, at_most=GROWTH)


def _command_rows(user: Deployer, peer: Docker, project: Path, runs: int) -> Iterator[Row]:
    def ours(words: str) -> None:
        user.manor(project, *shlex.split(words))

    def peers(words: str) -> None:
        command = [*peer.cluster.ssh, peer.cluster.names[0], f"cd app && docker compose {words}"]
        subprocess.run(command, input=b"", capture_output=True, check=True)

    def timed(side: Callable[[str], None], case: Case) -> float:
        took_s = seconds(partial(side, case.words))
        if case.undo:
            side(case.undo)
        return took_s * 1000

    for case in CASES:
        sides = (ours, peers) if case.in_docker else (ours,)
        our_ms, *peer_ms = in_turn(runs, *(partial(timed, side, case) for side in sides))
        yield Row(case.words, our_ms, "ms", PEER, sum(peer_ms), at_most=case.at_most)


def _page_rows(runs: int) -> Iterator[Row]:
    agent = Cluster.open(DEFAULT).any_agent()
    for path in PAGES:
        [took_s] = in_turn(runs, partial(seconds, partial(agent.get, f"/v1/{path}")))
        yield Row(f"GET /v1/{path}", took_s * 1000, "ms")
