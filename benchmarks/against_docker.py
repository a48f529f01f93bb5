"""`manor deploy` beside `docker compose up --build`, with the same project and one node each.

Docker builds on its node. manor builds on this machine and delivers the image. Both are reached over SSH.
manor builds with the installed buildah, unless a row names another builder. Its Docker engine shares no cache with
the peer.

`against_docker:PROJECT` runs one of PARTS. `orders` and `storefront` are examples on stand-in images; the others are
generated. The releases of `storefront` are built beforehand, and Chromium visits them on one side after the other.
`headline` has the rows of `small`, `staged` and `orders` that the README quotes, from fewer changes.
`variants` has the small project with a `RUN` after its `COPY`, and with 20,000 files to copy.
manor's client is not root in the rows that `headline` takes from `small` and `staged`, unless Docker builds for it.

With latency, ssh has its default settings: Docker's command opens a connection, and manor keeps its own for a minute.

- `large` has eight services, four from one Dockerfile. A change may take twice as long as with a tenth of the size.
- In `orders`, the Django service has a volume, so connections wait in each update. Two requests in five insert a row,
  and half of those upload 100 kB. Docker's outage is the longest time between two successful responses.
- In `storefront`, one new visitor follows another after a second, loads a script with a click, and uploads a photo. Two
  tabs of each release stay open: one streams during the update, and the other waits until after the rollback. A request
  that the browser itself cancels after status 200 does not count as failed.
- In `staged`, the image ends in a `COPY --from`. manor's builder makes only that stage.

Docker's time depends less on the machine's speed than manor's, so a slower machine gives higher ratios. Without a
change, most of manor's time goes to Python's imports.
"""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path

from benchmarks.measure import Row, Size, in_turn, seconds
from benchmarks.sample_project import STATEFUL_PORT, WEB_PORT, Shape, project_files, write_images, write_source_files
from manor.cli.demo.cluster import Cluster
from manor.cli.demo.wait import wait_until
from tests.cli.demo import docker
from tests.cli.demo.machines import machines
from tests.deploy.compose.applications import orders, storefront
from tests.deploy.compose.applications.images import ORDERS_IMAGES, stand_ins, write_image
from tests.deploy.compose.applications.visitors import Report, visit_through_releases
from tests.deploy.compose.deployment import Deployer
from tests.vagga.projects import USER, ensure_user

PEER = "Docker Compose"
PROJECTS = ("small", "variants", "large", "staged", "storefront", "orders")
PARTS = (*PROJECTS, "headline")
ORDERS_REQUESTS_PER_S = 20
TRAFFIC_MARGIN_S = 3.0  # before and after each change
REQUEST_EVERY_S = 0.02
ANSWER_WITHIN_S = 300.0
WATCHED_S = 3.0  # the default `min-age`
RETIRED_WITHIN_S = 1.0  # the old instances stop after the command has returned
CONFIGS_KIB_MAX = 16
SMALL = Shape("small", megabytes=198, files=6000)
WITH_RUN = replace(SMALL, name="run", steps="COPY server.py .\nRUN python3 -m compileall -q server.py")
MANY_FILES = replace(SMALL, name="many", steps="COPY . .", source_files=20_000)
LATENCY_MS = 50
FULL = Shape("full", megabytes=500, files=30_000, built=4, pulled=4, is_stateful=True)
TENTH = replace(FULL, name="tenth", megabytes=50, files=3000)
SINGLE = replace(FULL, name="single", built=1, is_stateful=False)
STAGED = Shape("staged", megabytes=300, files=21_000, is_staged=True)
# $1 matches the daemons' units, or the Python module of one that has none. Containers have other pid namespaces.
PSS_KIB = """
ps -eo pid=,pidns=,unit:64=,args= |
awk -v own=$(ps -o pidns= 1) -v units="$1" '$2 == own && ($3 == "-" ? $7 : $3) ~ units {print $1}' |
while read pid; do cat /proc/$pid/smaps_rollup || true; done | awk '/^Pss:/ {sum += $2} END {print sum}'
"""


@dataclass(slots=True)
class Update:
    """What one command did. Times are seconds since its start."""

    returned_s: float = 0.0
    answered_s: float = 0.0
    failed_requests: int = 0
    stateful_downtime_s: float = 0.0
    stages: dict[str, float] = field(default_factory=dict)  # when each one ended


class Docker:
    images, units = "", "^(docker|containerd)"

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def load(self, project: Path) -> None:
        for layout in sorted((project / "images").iterdir()):
            docker.load_image(self.cluster, layout, layout.name)

    def directory(self, _project: Path) -> Path:
        return self.cluster.file(self.cluster.names[0], "/root/app")

    def deploy(self, _project: Path) -> dict[str, float]:
        command = [*self.cluster.ssh, self.cluster.names[0], "cd app && docker compose up --detach --build"]
        result = subprocess.run(command, capture_output=True, text=True)
        if result.returncode:
            raise RuntimeError(f"{PEER} failed: {result.stdout[-2000:]}{result.stderr[-2000:]}")
        return {}

    def remove(self, _project: Path) -> None:
        docker.run(self.cluster, "docker compose down")


class Manor:
    images, units = "oci:images/", "^(lithos|cantal|verwalter|manor)"

    def __init__(self, cluster: Cluster, home: Path) -> None:
        self.cluster, self._user = cluster, Deployer(cluster, home, trust=None)
        self._builder = {"MANOR_BUILDER": "buildah"}
        self._prefix: list[str] = []
        self._user.manor(home, "setup", *cluster.names)

    @contextlib.contextmanager
    def building_with(self, engine: Docker) -> Iterator[None]:
        """Share the engine's loopback, as on a computer that has Docker. Only ssh stays in this machine's network."""
        before = self.images, self._builder, self._prefix
        engine_pid = engine.cluster.record.running[engine.cluster.names[0]].pid
        with tempfile.TemporaryDirectory() as client:
            ssh = Path(client, "ssh")
            ssh.write_text(f'#!/bin/sh\nexec nsenter --net=/proc/{os.getpid()}/ns/net {shutil.which("ssh")} "$@"\n')
            ssh.chmod(0o755)
            self._builder = docker.client_environment(engine.cluster, Path(client)) | {"MANOR_BUILDER": "docker"}
            self._prefix = ["nsenter", f"--net=/proc/{engine_pid}/ns/net"]
            self.images = engine.images
            yield
        self.images, self._builder, self._prefix = before

    @contextlib.contextmanager
    def building_with_debian_13(self) -> Iterator[None]:
        self._prefix = docker.with_debian_13_buildah()
        yield
        self._prefix = []

    @contextlib.contextmanager
    def as_ordinary_user(self, project: Path) -> Iterator[None]:
        """Deploy as a user with subordinate ids, who gets the project and a copy of the saved cluster."""
        ensure_user()
        before, home = self._builder, project.with_name(f"{project.name}-user")
        shutil.copytree(self._user.directory / "manor", home / "manor")
        for name in ("key", "known_hosts", "ssh_config"):
            shutil.copy(self.cluster.directory / name, home)
        for file in (home / "ssh_config", *home.glob("manor/clusters/*/cluster.yaml")):
            file.write_text(file.read_text().replace(str(self.cluster.directory), str(home)))
        project.mkdir()
        project.parent.chmod(0o755)
        subprocess.run(["chown", "-R", f"{USER}:", home, project], check=True)
        self._prefix = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups"]
        self._builder = before | {"HOME": str(home), "XDG_CONFIG_HOME": str(home), "USER": USER, "LOGNAME": USER}
        yield
        self._prefix, self._builder = [], before

    @contextlib.contextmanager
    def in_fresh_clone(self, project: Path) -> Iterator[Path]:
        before = self._builder
        with tempfile.TemporaryDirectory(dir=project.parent) as directory:
            clone = Path(shutil.copytree(project, Path(directory, project.name), symlinks=True))
            subprocess.run(["chown", "-R", f"--reference={project}", directory], check=True)
            os.sync()
            self._builder = before | {"XDG_CACHE_HOME": f"{directory}/cache"}
            yield clone
        self._builder = before

    def delivered_files(self) -> dict[Path, int]:
        """Return the sizes of the distinct files that the node has received."""
        objects = self.cluster.file(self.cluster.names[0], "/var/lib/lithos/containers").glob("*/.objects/**/*")
        return {path: path.stat().st_size for path in objects if path.is_file()}

    def directory(self, project: Path) -> Path:
        return project

    def deploy(self, project: Path) -> dict[str, float]:
        """Return when each stage ended, going by the subjects of the progress events."""
        seen: dict[str, list[float]] = {}
        command = [*self._prefix, self._user.program, "deploy", "--json"]
        began, environ = time.monotonic(), os.environ | self._user.environ | self._builder
        with subprocess.Popen(command, cwd=project, env=environ, stdout=subprocess.PIPE) as running:
            for line in running.stdout or ():
                seen.setdefault(json.loads(line).get("node"), []).append(time.monotonic() - began)
        if running.returncode:
            raise subprocess.CalledProcessError(running.returncode, command)
        build, transfer, rollout = (seen.get(name, [0.0]) for name in ("build", self.cluster.names[0], project.name))
        return {"start-up": build[0], "build and import": build[-1], "transfer": transfer[-1], "scheduling": rollout[0]}

    def roll_back(self, project: Path) -> None:
        self._user.manor(project, "rollback")

    def remove(self, project: Path) -> None:
        self._user.manor(project, "down", "--yes")


def run(size: Size, parts: Collection[str] = ()) -> Iterable[Row]:
    is_full = size is Size.FULL
    parts = parts or [part for part in PROJECTS if is_full or part != "staged"]
    runs = 5 if is_full else 1
    with contextlib.ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="manor-bench-", dir="/var/tmp")))
        sides = Manor(stack.enter_context(machines(1)), home), Docker(stack.enter_context(docker.docker_node()))

        @cache
        def engine() -> Docker:
            return Docker(stack.enter_context(docker.docker_node()))

        if "headline" in parts:
            yield from _small_rows(sides, home, runs)
            yield from _staged_rows(sides, home, engine, runs)
            with stand_ins(home):
                yield from _orders_rows(sides, home / "orders", changes=3)
        if "small" in parts:
            yield from _small_rows(sides, home, runs)
            with _deployed(sides, home, replace(SMALL, name="as-root")) as project:
                yield from _latency_rows(project, runs)
                if is_full:
                    yield _engine_row(project, engine(), "classic", runs, at_most=0.9)
                    yield _engine_row(project, engine(), "containerd", runs, at_most=0.9)
        if "variants" in parts:
            yield from _variant_rows(sides, home, engine, size, runs)
        if "large" in parts:
            yield from _large_rows(sides, home, engine, size, runs)
        if "staged" in parts:
            yield from _staged_rows(sides, home, engine, runs, with_debian_13=True)
        if "storefront" in parts:
            yield from _storefront_rows(sides, home / "storefront", updates=storefront.UPDATES if is_full else 1)
        if "orders" in parts:
            with stand_ins(home):
                yield from _orders_rows(sides, home / "orders", changes=10 if is_full else 2)


def _large_rows(
    sides: tuple[Manor, Docker], home: Path, engine: Callable[[], Docker], size: Size, runs: int
) -> Iterator[Row]:
    answered, delivered, by_engine = {}, {}, {}
    for shape in (TENTH, SINGLE, FULL) if size is Size.FULL else (TENTH,):
        with _deployed(sides, home, shape) as project:
            ours, peers = project.measure(runs, code=True)
            answered[shape], delivered[shape] = ours.answered_s, ours.stages["transfer"]
            what = f"{shape.built} of {shape.built + shape.pulled} services, {shape.megabytes} MB"
            figures = ours.answered_s, "s", PEER, peers.answered_s
            yield Row(f"one line, {what}", *figures, at_most=1.0 if shape is FULL else None, note=_profile(ours))
            if shape.is_stateful:
                figures = ours.stateful_downtime_s, "s", PEER, peers.stateful_downtime_s
                yield Row("  downtime of the service with a volume", *figures, at_most=1.2)
                yield from _setting_rows(project, runs)
            if shape.is_stateful and size is Size.FULL:
                yield (row := _engine_row(project, engine(), "containerd", runs))
                by_engine[shape] = row.ours
    if size is Size.FULL:
        figures = delivered[FULL], "s", "one", delivered[SINGLE]
        yield Row("four services from one Dockerfile, built and delivered", *figures, at_most=1.2)
        yield Row("  until the new code answers", answered[FULL], "s", "one", answered[SINGLE])
        yield Row("ten times the image size", answered[FULL], "s", "a tenth", answered[TENTH], at_most=2)
        yield Row("  built by Docker, containerd store", by_engine[FULL], "s", "a tenth", by_engine[TENTH], at_most=2)


def _orders_rows(sides: tuple[Manor, Docker], project: Path, changes: int) -> Iterator[Row]:
    for number, reference in enumerate(ORDERS_IMAGES):
        layout = project.with_name(f"image{number}")
        write_image(layout, reference)
        docker.load_image(sides[1].cluster, layout, reference)
    for side in sides:
        orders.checkout(side.directory(project))
        _deploy_orders(side, project, version=1)
    rounds = [[_requests_during_change(side, project, 2 + change) for side in sides] for change in range(changes)]
    ours, peers = zip(*rounds, strict=True)

    waits = [max(request.wait_s for request in requests) for requests in ours]
    outages = [_outage_s(requests) for requests in peers]
    peer = f"{PEER}'s outage"
    yield Row(f"orders, {changes} one-line changes: the longest wait", max(waits), "s", peer, max(outages), at_most=1.5)
    yield Row("  in the median change", statistics.median(waits), "s", peer, statistics.median(outages), at_most=1.5)

    our_requests = list(itertools.chain(*ours))
    peer_requests = list(itertools.chain(*peers))
    peer_faults = _count_faults(sides[1], peer_requests)
    for fault, count in _count_faults(sides[0], our_requests).items():
        note = f"of {len(our_requests)}; {PEER}: {peer_faults[fault]} of {len(peer_requests)}"
        yield Row(f"  {fault}", count, "requests", at_most=0, note=note)


def _orders_site(side: Manor | Docker) -> orders.Site:
    return orders.Site(side.cluster.address(side.cluster.names[0]))


def _deploy_orders(side: Manor | Docker, project: Path, version: int) -> None:
    orders.set_version(side.directory(project), version)
    side.deploy(project)
    wait_until(f"version {version}", lambda: _orders_site(side).version() == version, within_s=ANSWER_WITHIN_S)


def _requests_during_change(side: Manor | Docker, project: Path, version: int) -> list[orders.Request]:
    with orders.traffic([_orders_site(side)], f"v{version}", ORDERS_REQUESTS_PER_S) as requests:
        time.sleep(TRAFFIC_MARGIN_S)
        _deploy_orders(side, project, version)
        time.sleep(TRAFFIC_MARGIN_S)
    return requests


def _outage_s(requests: list[orders.Request]) -> float:
    """Return the longest time between two successful responses."""
    answered = sorted(request.due + request.wait_s for request in requests if not request.error)
    return max(later - earlier for earlier, later in itertools.pairwise(answered))


def _count_faults(side: Manor | Docker, requests: list[orders.Request]) -> dict[str, int]:
    site = _orders_site(side)
    return {
        "failed": sum(request.error is not None for request in requests),
        "handled twice": len(orders.handled_twice(site)),
        "confirmed, but the row or upload is missing": len(orders.lost(site, requests)),
    }


def _storefront_rows(sides: tuple[Manor, Docker], project: Path, updates: int) -> Iterator[Row]:
    manor, peer = sides

    def deploy_ours(version: int) -> None:
        storefront.write_images(project, version)
        manor.deploy(project)

    def deploy_peers(version: int) -> None:
        storefront.write_images(project, version)
        peer.load(project)
        peer.deploy(project)

    storefront.write_project(project, manor.images)
    ours = visit_through_releases(manor.cluster, deploy_ours, lambda _: manor.roll_back(project), updates)
    manor.remove(project)
    storefront.write_project(peer.directory(project), peer.images)
    peers = visit_through_releases(peer.cluster, deploy_peers, deploy_peers, updates)
    peer.remove(project)

    def row(what: str, unit: str, count: Callable[[Report], tuple[list[str], int]]) -> Row:
        (our_faults, our_total), (peer_faults, peer_total) = count(ours), count(peers)
        note = f"of {our_total}; {PEER}: {len(peer_faults)} of {peer_total}"
        return Row(what, len(our_faults), unit, at_most=0, note=note)

    title = f"storefront, {updates} releases and a rollback: failed"
    yield row(title, "requests", lambda report: (report.failed_requests, report.requests))
    yield row("  showed an error page", "tabs", lambda report: (report.error_pages, report.tabs))
    yield row("  cut", "answers", lambda report: (report.cut_answers, report.answers))


def _staged_rows(
    sides: tuple[Manor, Docker], home: Path, engine: Callable[[], Docker], runs: int, *, with_debian_13: bool = False
) -> Iterator[Row]:
    shape = replace(STAGED, name="staged-rootless")
    with sides[0].as_ordinary_user(home / shape.name), _deployed(sides, home, shape) as project:
        yield _change_row("one line, with a `COPY --from` of 20,000 files", project, runs, at_most=0.5)
    with _deployed(sides, home, STAGED) as project:
        if with_debian_13:
            with sides[0].building_with_debian_13():
                project.measure(1, code=True)
                yield _change_row("  one line, built by Debian 13's buildah", project, runs, at_most=0.5)
        yield _engine_row(project, engine(), "containerd", runs, at_most=0.9)


def _engine_row(project: Project, engine: Docker, store: str, runs: int, at_most: float | None = None) -> Row:
    docker.choose_image_store(engine.cluster, store)
    engine.load(project.directory)
    with project.sides[0].building_with(engine):
        project.measure(2, code=True)  # the classic store pushes every layer once, in the second build
        return _change_row(f"  one line, built by Docker, {store} store", project, runs, at_most)


def _change_row(title: str, project: Project, runs: int, at_most: float | None = None) -> Row:
    ours, peers = project.measure(runs, code=True)
    return Row(title, ours.answered_s, "s", PEER, peers.answered_s, at_most=at_most, note=_profile(ours))


def _setting_rows(project: Project, runs: int) -> Iterator[Row]:
    before = project.sides[0].delivered_files()
    ours, peers = project.measure(runs, setting=True)
    yield Row("  a setting alone", ours.answered_s, "s", PEER, peers.answered_s, note=_profile(ours))
    new_bytes = sum(size for _, size in project.sides[0].delivered_files().items() - before.items())
    yield Row(
        "    new files on the node: the services' configs", new_bytes / runs / 1024, "KiB", at_most=CONFIGS_KIB_MAX
    )


def _small_rows(sides: tuple[Manor, Docker], home: Path, runs: int) -> Iterator[Row]:
    with sides[0].as_ordinary_user(home / SMALL.name), _deployed(sides, home, SMALL) as project:
        yield from _one_line_rows(project, runs)
        yield _no_change_row("no change", project, runs, at_most=1.0)
        our_mib, peer_mib = map(_daemons_mib, sides)
        yield Row("memory of the node's daemons (PSS)", our_mib, "MiB", PEER, peer_mib, at_most=1.0)
        yield _fresh_clone_row(project, runs)


def _one_line_rows(project: Project, runs: int) -> Iterator[Row]:
    ours, peers = project.measure(runs, code=True)
    figures = ours.answered_s, "s", PEER, peers.answered_s
    yield Row("one line, until the new code answers", *figures, at_most=0.4, note=_profile(ours))
    note = f"{PEER}: {peers.failed_requests}"
    yield Row("  failed meanwhile", ours.failed_requests, "requests", at_most=0, note=note)
    yield Row("  until the command returns", ours.returned_s, "s", PEER, peers.returned_s)
    figures = ours.returned_s - WATCHED_S, "s", f"{PEER}'s new code", peers.answered_s
    yield Row("  that without watching the new instance", *figures, at_most=1.5)


def _fresh_clone_row(project: Project, runs: int) -> Row:
    manor, peer = project.sides

    def deploy_clone() -> float:
        with manor.in_fresh_clone(project.directory) as clone:
            return seconds(partial(manor.deploy, clone))

    our_s, peer_s = in_turn(runs, deploy_clone, partial(seconds, partial(peer.deploy, project.directory)))
    return Row("no change, from a fresh clone with an empty cache", our_s, "s", PEER, peer_s, at_most=2)


def _no_change_row(title: str, project: Project, runs: int, at_most: float) -> Row:
    works = (partial(seconds, partial(side.deploy, project.directory)) for side in project.sides)
    our_s, peer_s = in_turn(6 * runs - 5, *works)
    return Row(title, our_s, "s", PEER, peer_s, at_most=at_most)


def _latency_rows(project: Project, runs: int) -> Iterator[Row]:
    with contextlib.ExitStack() as stack:
        for side in project.sides:
            stack.enter_context(_with_latency(side.cluster))
        project.measure(1, code=True)
        yield _change_row(f"one line, with {LATENCY_MS} ms of latency", project, runs, at_most=0.9)
        yield _no_change_row("  no change", project, runs, at_most=0.7)


@contextlib.contextmanager
def _with_latency(cluster: Cluster) -> Iterator[None]:
    file = cluster.directory / "ssh_config"
    before = file.read_text()
    proxy = f"ProxyCommand {sys.executable} -IS {Path(__file__).with_name('delayed_link.py')} %h %p {LATENCY_MS}\n"
    file.write_text(proxy + re.sub(r" *Control.*\n", "", before))
    yield
    file.write_text(before)


def _variant_rows(
    sides: tuple[Manor, Docker], home: Path, engine: Callable[[], Docker], size: Size, runs: int
) -> Iterator[Row]:
    with _deployed(sides, home, WITH_RUN) as project:
        yield _change_row("one line, with a `RUN` after the `COPY`", project, runs, at_most=1.15)
        if size is Size.FULL:
            yield _engine_row(project, engine(), "classic", runs, at_most=1.15)
    with _deployed(sides, home, MANY_FILES if size is Size.FULL else replace(MANY_FILES, source_files=200)) as project:
        yield _change_row(f"one of {project.shape.source_files:,} files", project, runs, at_most=0.6)


@dataclass(slots=True)
class Project:
    sides: tuple[Manor, Docker]
    directory: Path
    shape: Shape
    # A version that an earlier project has had would be in the builders' caches.
    version: int = field(default_factory=itertools.count(0, 1000).__next__)
    setting: int = 0

    def measure(self, runs: int, *, code: bool = False, setting: bool = False) -> list[Update]:
        """Deploy a change on both sides in turn, and return each side's median run."""
        rounds = []
        for _ in range(runs):
            self.version, self.setting = self.version + code, self.setting + setting
            rounds.append([self._update(side) for side in self.sides])
        return [_median(updates) for updates in zip(*rounds, strict=True)]

    def _update(self, side: Manor | Docker) -> Update:
        for name, text in project_files(self.shape, side.images, self.version, self.setting).items():
            (side.directory(self.directory) / name).write_text(text)
        address, wanted = side.cluster.address(side.cluster.names[0]), f"{self.version} {self.setting}"
        ports, has_returned = [WEB_PORT, *[STATEFUL_PORT] * self.shape.is_stateful], threading.Event()
        with ThreadPoolExecutor() as pool:
            began = time.monotonic()
            clients = [pool.submit(_request_until, address, port, wanted, has_returned) for port in ports]
            try:
                update = Update(stages=side.deploy(self.directory), returned_s=time.monotonic() - began)
            finally:
                has_returned.set()
            web, *stateful = (client.result() for client in clients)
        update.answered_s = next(at for at, body in web if body == wanted) - began
        update.failed_requests = sum(body is None for _, body in web)
        for responses in stateful:
            served = [began, *(at for at, body in responses if body is not None)]
            update.stateful_downtime_s = max(later - earlier for earlier, later in itertools.pairwise(served))
        time.sleep(RETIRED_WITHIN_S)
        return update


@contextlib.contextmanager
def _deployed(sides: tuple[Manor, Docker], home: Path, shape: Shape) -> Iterator[Project]:
    project = Project(sides, home / shape.name, shape)
    write_images(project.directory / "images", shape)
    sides[1].load(project.directory)
    for side in sides:
        write_source_files(side.directory(project.directory), shape)
    project.measure(1)
    yield project
    for side in sides:
        side.remove(project.directory)
        shutil.rmtree(side.directory(project.directory) / "source", ignore_errors=True)


def _request_until(address: str, port: int, wanted: str, may_end: threading.Event) -> list[tuple[float, str | None]]:
    """Return the time and body of each response, or None for a failure."""
    responses: list[tuple[float, str | None]] = []
    deadline = time.monotonic() + ANSWER_WITHIN_S
    while not (responses and responses[-1][1] == wanted and may_end.is_set()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"port {port} of {address} does not answer `{wanted}`")
        body = None
        connection = http.client.HTTPConnection(address, port, timeout=1)
        with contextlib.suppress(OSError, http.client.HTTPException), contextlib.closing(connection):
            connection.request("GET", "/")
            body = connection.getresponse().read().decode()
        responses.append((time.monotonic(), body))
        time.sleep(REQUEST_EVERY_S)
    return responses


def _median(updates: tuple[Update, ...]) -> Update:
    """Return the median run by `answered_s`, with each stage's median and the most failed requests."""
    middle = statistics.median_low(update.answered_s for update in updates)
    median = next(update for update in updates if update.answered_s == middle)
    stages = {stage: statistics.median_low(update.stages[stage] for update in updates) for stage in median.stages}
    return replace(median, stages=stages, failed_requests=max(update.failed_requests for update in updates))


def _profile(update: Update) -> str:
    ends = update.stages | {"start": update.answered_s, "checks": update.returned_s}
    spans = zip(ends, itertools.pairwise([0.0, *ends.values()]), strict=True)
    return ", ".join(f"{stage} {end - start:.1f}" for stage, (start, end) in spans)


def _daemons_mib(side: Manor | Docker) -> float:
    command = [*side.cluster.ssh, side.cluster.names[0], f"sh -s '{side.units}'"]
    return int(subprocess.run(command, input=PSS_KIB, capture_output=True, text=True, check=True).stdout) / 1024
