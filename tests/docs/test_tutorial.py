"""Run the tutorial's commands on fresh machines and compare their output with the text."""

from __future__ import annotations

import functools
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import pytest

from manor.cli.demo import load_generator, main
from manor.cli.demo.cluster import Cluster
from manor.cli.demo.example_site import EXAMPLE, GuestBook, build_environment, build_package
from manor.config.errors import ManorError
from tests.cli.demo.machines import machines
from tests.docs.pages import commands, is_shown
from tests.waiting import NODE_ERRORS, wait_until

ROOT = Path(__file__).parents[2]
UNITS = ("cantal", "lithos", "verwalter")
COMMAND_TIMEOUT_S = 1200


class NotAsWritten(ManorError):
    """manor status: does not print ['node1 alive'] but: ..."""


def shows(text: str, *names: str) -> Callable[[Cluster], bool]:
    """The site's page there has these words."""
    return lambda cluster: all(text in load_generator.read_book(cluster.address(name)) for name in names)


# What a command does beside what it prints.
DOES: Mapping[str, Callable[[Cluster], bool]] = {
    "manor deploy": shows("Guest book", "node1", "node2", "node3"),
    "manor deploy site": shows("Our visitors", "node1", "node2", "node3"),
    "manor rollback -p site": shows("Guest book", "node1", "node2", "node3"),
    "manor setup root@10.0.0.4": shows("Guest book", "node4"),
}


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    build_package()
    with machines(4, kept=main.KEPT) as cluster:
        config = cluster.directory / "ssh_config"
        aliases = [f"Host 10.0.0.{n}\n    HostName {cluster.address(f'node{n}')}\n" for n in range(1, 5)]
        config.write_text("".join(aliases) + config.read_text())
        yield cluster


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.example
@pytest.mark.longest
@pytest.mark.timeout(2400)
@pytest.mark.alone("demo")  # whose layers and images it uses
def test_every_command_prints_what_the_text_shows(cluster: Cluster, tmp_path: Path) -> None:
    GuestBook(cluster, main.PROJECT, print).copy_project()  # with the layers that are kept there
    (main.PROJECT / "manor.yaml").write_bytes((EXAMPLE / "manor.yaml").read_bytes())
    (tmp_path / "examples").mkdir()
    (tmp_path / "examples/django").symlink_to(main.PROJECT)
    environment = build_environment() | {
        "HOME": str(tmp_path),
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "MANOR_SSH_COMMAND": " ".join(cluster.ssh),
    }
    environment.pop("XDG_CONFIG_HOME", None)
    place = tmp_path / "place"
    place.write_text(str(tmp_path))

    def type_in(typed: str, shown: list[str]) -> bool:
        script = f'{typed}\nstatus=$?; pwd >"$HOME/place"; exit $status'
        done = subprocess.run(
            ["bash", "-c", script], cwd=place.read_text().strip(), env=environment, stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=COMMAND_TIMEOUT_S,
        )  # fmt: skip
        print(f"$ {typed}\n{done.stdout}", flush=True)
        wanted = 127 if typed == "vagga" else 0  # it was told no command
        problems = [line for line in done.stdout.splitlines() if line.startswith("! ")]
        if problems and all(line.startswith(("! CPU", "! memory", "! disk space", "! inodes")) for line in problems):
            wanted = 1  # the nodes share this machine, which may be busy or full
        if done.returncode != wanted:
            raise NotAsWritten(f"{typed}: exit status {done.returncode}: {done.stdout[-3000:]}")
        if missing := [line for line in shown if not is_shown(line, done.stdout)]:
            raise NotAsWritten(f"{typed}: does not print {missing} but:\n{done.stdout[-3000:]}")
        return True

    for typed, shown in commands((ROOT / "docs/tools/tutorial.md").read_text()):
        if typed == "manor status":  # which changes nothing: what it shows may take a moment to become true
            wait_until(functools.partial(type_in, typed, shown), typed, within_s=300, tolerate=NODE_ERRORS)
        else:
            type_in(typed, shown)
        if typed in DOES:
            wait_until(
                functools.partial(DOES[typed], cluster), f"what `{typed}` does", within_s=300, tolerate=NODE_ERRORS
            )
    for name in ("node1", "node2", "node3"):
        assert cluster.run(name, "systemctl", "is-active", *UNITS).split() == ["active"] * 3
