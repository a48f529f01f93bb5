"""Builds that are killed or run out of resources leave a consistent store."""

from __future__ import annotations

import contextlib
import http.server
import os
import random
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from manor.host.kernel import mounts
from manor.vagga.image_store.file_index import read_entries
from manor.vagga.image_store.layers import normalize_layer
from tests.simulation_size import seeds, size
from tests.vagga.projects import TIMEOUT_S, ProjectFolder, children_of, make_tiny, new_place, processes_in
from tests.waiting import wait_until

pytestmark = pytest.mark.system

EVENTS = size(100, 15, few=40)
SEEDS = seeds(2, 2, 1)
DISK_BYTES: Final = 400 << 20
FIRST_MOMENTS_S: Final = 1.5  # within which something happens to a build


class Files(http.server.ThreadingHTTPServer):
    """Gives a text for every path; while `cut` is set it stops half-way."""

    def __init__(self) -> None:
        self.cut = False
        server = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def log_message(self, *args: object) -> None:
                pass

            def do_GET(self) -> None:
                content = f"{self.path[1:]}\n".encode()
                self.send_response(200)
                self.send_header("Content-Length", str(len(content)))
                self.end_headers()
                self.wfile.write(content[: 1 if server.cut else None])

        super().__init__(("127.0.0.1", 0), Handler)


def descendants(pid: int) -> list[int]:
    children = [int(child) for child in children_of(pid)]
    return [*children, *(further for child in children for further in descendants(child))]


class World:
    """A project whose store is a small disk of its own, what its command has to print, and what can happen to it."""

    def __init__(self, project: ProjectFolder, disk: Path, server: Files, chance: random.Random) -> None:
        self.project, self.disk, self.server, self.chance = project, disk, server, chance
        self.story: list[str] = []
        self.values = {"base": 0, "source": 0, "fetched": 0, "beside": 0}
        self._whole: set[Path] = set()
        project.settings = f"{{ storage-dir: {disk} }}"
        make_tiny(
            project,
            steps="- !Sh 'i=0; while [ $i -lt 40 ]; do echo =base= > /base.$i; i=$((i+1)); done'",
            containers=f"""\
                app:
                  setup:
                  - !Container tiny
                  - !Copy {{ source: /work/src, path: /src }}
                  - !Download {{ url: 'http://127.0.0.1:{server.server_port}/=fetched=', path: /fetched }}
                  - !Sh 'cat /base.39 /src/* /fetched > /all'
                beside: {{ setup: [!Container tiny, !Sh 'mkdir /made; echo =beside= > /made/it'] }}
            """,
            rest="""\
                commands:
                  show: !Command
                    container: app
                    run: [cat, /all, /beside/made/it]
                    volumes: { /beside: !Container beside }
            """,
        )
        self._text = (project.root / "vagga.yaml").read_text()
        self.change()

    def change(self) -> None:
        """Something else is wanted."""
        for name in self.chance.sample(sorted(self.values), k=self.chance.randint(1, 3)):
            self.values[name] += 1
        text = self._text
        for name, value in self.values.items():
            text = text.replace(f"={name}=", f"{name}{value}")
        self.project.write("vagga.yaml", text)
        self.project.write("src/value", f"source{self.values['source']}\n")

    def start(self) -> subprocess.Popen[bytes]:
        """A build, or a command that needs one."""
        words = self.chance.choice([("_build", "app", "beside"), ("_build", "--force", "app"), ("show",)])
        log = subprocess.PIPE
        return self.project.start(*words, stdout=subprocess.DEVNULL, stderr=log, start_new_session=True)

    def sleep(self) -> None:
        time.sleep(self.chance.uniform(0.0, FIRST_MOMENTS_S))

    def ended(self, run: subprocess.Popen[bytes], *statuses: int, telling: str = "") -> None:
        _, told = run.communicate(timeout=TIMEOUT_S)
        assert run.returncode in (0, *statuses), (run.returncode, told.decode())
        assert run.returncode == 0 or telling in told.decode().lower(), told.decode()

    # What can happen

    def interrupt(self) -> None:
        """Ctrl-C."""
        with self.start() as run:
            self.sleep()
            os.killpg(run.pid, signal.SIGINT)
            self.ended(run, 130, -signal.SIGINT)

    def kill(self) -> None:
        """Any process of it."""
        with self.start() as run:
            self.sleep()
            victim = self.chance.choice([run.pid, *descendants(run.pid)])
            with contextlib.suppress(ProcessLookupError):
                os.kill(victim, signal.SIGKILL)
            self.ended(run, 121, 124, 137, -signal.SIGKILL)

    def fill_the_disk(self) -> None:
        free = os.statvfs(self.disk).f_bavail * os.statvfs(self.disk).f_frsize
        with open(self.disk / "filler", "wb") as filler:
            os.posix_fallocate(filler.fileno(), 0, free - self.chance.randint(1, 300) * 4096)
        with self.start() as run:
            self.ended(run, 121, 124, telling="no space left on")
        (self.disk / "filler").unlink()

    def build_twice(self) -> None:
        """One of the two may be killed."""
        with self.start() as one, self.start() as other:
            if self.chance.random() < 0.5:
                self.sleep()
                one.kill()
            self.ended(one, -signal.SIGKILL)
            self.ended(other)

    def change_a_file(self) -> None:
        with self.start() as run:
            self.sleep()
            self.values["source"] += 1
            self.project.write("src/value", f"source{self.values['source']}\n")
            self.ended(run)

    def cut_the_network(self) -> None:
        self.server.cut = True
        with self.start() as run:
            self.ended(run, 121, telling="cannot fetch")
        self.server.cut = False

    def clean(self) -> None:
        with self.start() as run:
            self.sleep()
            self.project.out("_clean", "--old", "--unused")
            self.ended(run)

    # What holds afterwards

    def check(self) -> None:
        """Also before anything has run again."""
        wait_until(lambda: not processes_in(self.project.root))
        mounted = [mount.target for mount in mounts.read_mounts() if mount.target.startswith(f"{self.disk}")]
        assert mounted == [str(self.disk)]
        finished = [*self.disk.glob("*/.roots/[!.]*/root"), *self.disk.glob("*/.layers/[!.p]*/diff")]
        for tree in set(finished) - self._whole:
            told, there = read_entries(tree.with_name("files")), normalize_layer(tree, 1)
            assert told == {path: entry._replace(owner=told[path].owner) for path, entry in there.items()}, tree
            self._whole.add(tree)
        result = self.project.run("show")
        wanted = "".join(f"{name}{value}\n" for name, value in self.values.items())
        assert result.stdout.decode() == wanted, (result.returncode, result.stderr.decode())


@pytest.fixture
def disk() -> Iterator[Path]:
    place = new_place()
    mounts.mount("disk", place, "tmpfs", 0, f"size={DISK_BYTES},mode=777")
    yield place
    mounts.unmount(place, lazy=True)
    place.rmdir()


@pytest.fixture
def server() -> Iterator[Files]:
    with Files() as made:
        thread = threading.Thread(target=made.serve_forever)
        thread.start()
        yield made
        made.shutdown()
        thread.join()


@pytest.mark.simulate
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("seed", SEEDS)
def test_whatever_happens_the_next_run_is_right(
    request: pytest.FixtureRequest, disk: Path, server: Files, seed: int
) -> None:
    """With odd seeds to an ordinary user."""
    project: ProjectFolder = request.getfixturevalue("users_project" if seed % 2 else "project")
    chance = random.Random(seed)
    world = World(project, disk, server, chance)
    kinds = [
        world.interrupt, world.kill, world.kill, world.kill, world.fill_the_disk, world.build_twice,
        world.change_a_file, world.cut_the_network, world.clean,
    ]  # fmt: skip
    for number in range(EVENTS):
        happens = chance.choice(kinds)
        world.change()
        world.story.append(happens.__name__)
        try:
            happens()
            world.check()
        except BaseException as error:
            error.add_note(f"seed {seed}, event {number}: {' '.join(world.story)}")
            raise
    leftovers = list(disk.rglob(".tmp.*"))
    for place in leftovers:
        os.utime(place, (1, 1), follow_symlinks=False)  # as if it had been left a minute ago
    world.change()
    world.check()
    assert not [place for place in leftovers if os.path.lexists(place)]
