"""The archive, fed through a real store on a simulated clock and read with PromQL."""

import asyncio
import errno
import shutil
from pathlib import Path

import numpy as np
import pytest

from manor.cantal.archive import archive as archive_module
from manor.cantal.archive.archive import Archive
from manor.cantal.fanout import node as requests
from manor.cantal.fanout.messages import NodeRequest, QueryPart
from manor.cantal.promql.engine import Steps
from manor.cantal.promql.syntax import parse
from manor.cantal.store.directory import StorageDirectory
from manor.cantal.store.series import Columns, SeriesTable, labels_of
from manor.cantal.store.store import Store
from tests.cantal.agent_runner import WITH_CONTAINERS, Agent
from tests.cantal.fanout.cluster_of_stores import cluster_of
from tests.waiting import wait_until

TICK, MINUTE, HOUR, DAY = 10_000, 60_000, 3_600_000, 86_400_000
START = 20_000 * DAY
REQUESTS = "manor_ingress_requests_total"
MEMORY = "container_memory_working_set_bytes"
BUCKET = "manor_ingress_request_duration_seconds_bucket"


class Node:
    """Serves 5 requests a second, and keeps 10 minutes of raw samples."""

    def __init__(self, path, name="alpha", **limits):
        self.path, self.name, self.limits = path, name, limits
        self.now = START
        self.served = 1_000_000
        self.start()

    def start(self):
        self.store = Store(SeriesTable(10_000, {"instance": self.name}), TICK, 10 * MINUTE)
        directory = StorageDirectory(self.path)
        directory.load_into(self.store, self.now)
        directory.close()
        self.archive = Archive(self.path / "archive", self.store, self.name, **self.limits)

    def restart(self, after, clean=True):
        directory = StorageDirectory(self.path)
        directory.save(self.store)
        directory.close()
        self.archive.record(last=clean)
        self.now += after
        self.served += max(0, after // 200)
        self.start()

    def tick(self, more=None):
        self.now += TICK
        self.served += 50
        samples = {labels_of(REQUESTS, role="shop", version="v1", code="200"): self.served, labels_of(MEMORY): 100}
        samples |= more or {}
        self.store.append(self.now, Columns(samples).ids(self.store.table), np.array([*samples.values()], float))
        self.store.seal_full()
        if self.archive.is_due():
            self.archive.record()

    def run(self, minutes):
        for _ in range(minutes * MINUTE // TICK):
            self.tick()
        return self

    def step_clock(self, by):
        self.now += by
        self.store.shift(by)

    def query(self, text, start=None, end=None, step=MINUTE):
        steps = Steps(start or self.now, end or self.now, step)
        return requests.evaluate(
            self.store, parse(text), steps, lookback=None, subquery_step=TICK, check=lambda: None, archive=self.archive
        )

    def values(self, *arguments, **options):
        vector = self.query(*arguments, **options).value
        (row,) = np.where(vector.present, vector.values, np.nan)
        return row

    def files(self):
        return sorted((self.path / "archive").iterdir())


@pytest.fixture(autouse=True)
def short_segments(monkeypatch):
    monkeypatch.setattr(archive_module, "SEGMENT_INTERVALS", 16)


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


def test_rates_are_right_across_resets_restarts_and_the_change_of_resolution(node):
    node.run(20).tick()
    node.served = 0
    node.run(3).restart(after=TICK)
    node.run(3).restart(after=2 * TICK, clean=False)
    node.run(3).restart(after=5 * MINUTE + TICK)
    node.run(25)
    for query in (f"rate({REQUESTS}[30s])", f"sum(rate({REQUESTS}[5m]))", f"sum(increase({REQUESTS}[15m])) / 900"):
        assert node.values(query, START + 16 * MINUTE, step=7000)[:-2] == pytest.approx(5), query


def test_a_long_outage_is_a_reported_gap_and_no_spike(node):
    node.run(5).restart(after=3 * HOUR)
    query = (f"rate({REQUESTS}[1m])", START)
    rates = node.run(15).values(*query)
    assert np.nanmax(rates) == pytest.approx(5)
    assert np.isnan(rates[6:185]).all()
    gap = "alpha has no metrics from 2024-10-04 00:05 UTC to 2024-10-04 03:05 UTC"
    assert list(node.query(*query).notes.warnings) == [gap]
    assert not node.query(f'{MEMORY}{{instance="beta"}}', START).notes.warnings


@pytest.mark.parametrize("minutes_later", [0, 20])
def test_a_release_that_lived_20_seconds_shows_on_a_two_week_graph(node, minutes_later):
    errors = labels_of(REQUESTS, role="shop", version="v2", code="500")
    node.run(3).tick({errors: 120, labels_of(MEMORY): 900})
    node.tick({errors: 200})
    node.tick()
    node.run(minutes_later)
    graph = {"start": node.now - 14 * DAY, "step": 84 * MINUTE}
    query = f'sum by (version) (increase({REQUESTS}{{code=~"5.."}}[84m]))'
    assert node.query(query, **graph).value.labels == [(("version", "v2"),)]
    assert np.nansum(node.values(query, **graph)) == 200
    assert np.nanmax(node.values(f"max(max_over_time({MEMORY}[84m]))", **graph)) == 900
    assert np.nansum(node.values(query.replace("84m", "1m"), START, node.now + MINUTE)) == 200
    both_releases = node.values(f"sum(increase({REQUESTS}[10s]))", START + MINUTE + TICK, step=TICK)
    assert both_releases.sum() == pytest.approx(200 + (node.now - START - MINUTE) / 200)


def test_an_old_counter_that_appears_or_returns_is_no_spike(node):
    scraped, flaky = labels_of("http_requests_total", job="a"), labels_of("lithos_starts_total", sandbox="shop")
    node.tick({flaky: 7000})
    node.run(6).tick({scraped: 9000, flaky: 7001})
    node.tick({scraped: 9003})
    node.run(12)
    assert node.values("increase(http_requests_total[1d])") == [3]
    assert node.values("increase(lithos_starts_total[1d])") == [1]


def test_latency_is_summed_over_releases(node):
    counts = {("v1", "1"): 30, ("v1", "2"): 30, ("v1", "+Inf"): 30, ("v2", "1"): 0, ("v2", "2"): 30, ("v2", "+Inf"): 30}
    node.run(1).tick({labels_of(BUCKET, role="shop", version=v, le=le): count for (v, le), count in counts.items()})
    assert node.run(12).values(f"histogram_quantile(0.75, rate({BUCKET}[1d]))") == pytest.approx([1.5])
    node.tick({labels_of(BUCKET, version="v2"): 1})
    (note,) = node.query(f'rate({BUCKET}{{version="v2"}}[1d])').notes.infos
    assert "is not archived" in note


def test_projects_share_the_series_limit_in_whole_histograms(node):
    name = "http_request_seconds_bucket"
    routes = [*(("big", f"/{n}") for n in range(80)), ("small", "/")]
    node.run(1).tick({labels_of(name, sandbox=s, path=path, le=str(le)): 1 for s, path in routes for le in range(14)})
    counts = node.run(1).query(f"count by (sandbox) (increase({name}[1d]))").value.values
    assert sorted(counts[:, 0]) == [14, 70 * 14]


def test_selectors_other_functions_and_series_lists_reach_the_archive(node):
    node.tick({labels_of(MEMORY, name="gone"): 1})
    node.run(40)
    steady = f'{MEMORY}{{name=""}}'
    for query in (steady, f"avg_over_time({steady}[3m])", f"quantile_over_time(0.5, {steady}[3m:1m])"):
        assert node.values(query, START + MINUTE, step=7000) == pytest.approx(100), query
    assert node.values(f"{REQUESTS} @ {START // 1000 + 120}") == [1_000_600]
    assert node.values(f"irate({REQUESTS}[3m] offset 20m)") == [5]
    _, (samples,) = node.query(f"{REQUESTS}[1h]").value
    assert len(samples.times) == 30 + 60
    assert (samples.values == 1_000_000 + (samples.times - START) / 200).all()
    for start, expected in ((START, True), (START + 5 * MINUTE, False)):
        request = NodeRequest(kind="series", parts=(QueryPart(MEMORY, start, node.now, 1),), label="name")
        found = requests.execute_request(node.store, request, dict, lambda: None, node.archive).data
        assert ((("name", "gone"),) in found) is expected


def test_series_over_the_limit_are_reported(node):
    node.run(1).tick({labels_of("http_requests_total", sandbox="shop", path=f"/{n}"): n for n in range(1200)})
    result = node.run(1).query('increase(http_requests_total{path="/700"}[1d])')
    assert result.value.values.tolist() == [[700]]
    assert list(result.notes.warnings) == ["alpha archives only 1000 series of http_requests_total"]


@pytest.mark.parametrize("jump", [400 * DAY, -400 * DAY, -7 * MINUTE])
@pytest.mark.parametrize("while_stopped", [False, True])
def test_clock_jumps_lose_nothing(node, jump, while_stopped):
    step_clock = node.restart if while_stopped else node.step_clock
    node.run(20)
    step_clock(jump)
    node.run(3)
    step_clock(-jump)
    node.run(12)
    assert node.values(f"rate({REQUESTS}[1m])", START + 2 * MINUTE, START + 9 * MINUTE) == pytest.approx(5)
    assert node.values(f"rate({REQUESTS}[11m])") == pytest.approx(5)
    assert node.values(MEMORY, START + MINUTE, START + 20 * MINUTE) == pytest.approx(100)
    if not while_stopped:
        assert node.values(f"increase({REQUESTS}[1000d] offset -500d)") == [35 * 300 - 50]


@pytest.mark.parametrize("limits", [{"keep_ms": 20 * MINUTE}, {"bytes_max": 2500}])
def test_the_oldest_segments_are_deleted(tmp_path, limits):
    node = Node(tmp_path, **limits).run(70)
    assert sum(path.stat().st_size for path in node.files()) == node.archive.size <= 2500
    memory = node.values(MEMORY, START)
    assert np.isnan(memory[:17]).all()
    assert memory[-21:] == pytest.approx(100)


def test_a_damaged_file_loses_only_its_period(node):
    path = node.run(50).files()[1]
    whole = path.read_bytes()
    for damaged in (b"", whole[:40], whole[:-5], whole[:8] + bytes(900), whole[:-30] + bytes(30), b"CANTALA\x02" * 9):
        path.write_bytes(damaged)
        node.restart(after=0)
        query = (f"rate({REQUESTS}[1m])", START + 2 * MINUTE)
        rates = node.values(*query)
        assert np.isnan(rates).sum() == 16
        assert rates[~np.isnan(rates)] == pytest.approx(5)
        assert len(node.query(*query).notes.warnings) == 1


def test_a_full_disk_loses_only_what_does_not_fit_in_memory(node, monkeypatch):
    def fail(*_arguments, **_options):
        raise OSError(errno.ENOSPC, "No space left on device")

    node.run(10)
    with monkeypatch.context() as patch:
        patch.setattr(archive_module, "write_whole", fail)
        assert "No space" in node.run(45).archive.error
    assert node.run(1).archive.error is None
    node.restart(after=0)
    rates = node.values(f"rate({REQUESTS}[1m])", START + MINUTE)
    assert np.flatnonzero(np.isnan(rates)).tolist() == [*range(10, 16)]


def test_an_upgraded_node_archives_the_samples_that_it_has(node):
    node.run(8).restart(after=0)
    shutil.rmtree(node.path / "archive")
    node.start()
    assert node.run(15).values(f"rate({REQUESTS}[1m])", START + 2 * MINUTE) == pytest.approx(5)


def test_version_1_opens(node):
    (node.path / "archive").mkdir()
    shutil.copy(Path(__file__).with_name("version-1.segment"), node.path / "archive/00000001.segment")
    node.restart(after=DAY)
    node.tick()
    assert node.values(f'increase({REQUESTS}{{version="v1"}}[2d])') == [5 * 300 - 50]


def test_a_cluster_query_names_the_nodes_whose_part_is_missing(tmp_path):
    nodes = [Node(tmp_path / name, name) for name in ("alpha", "beta", "old")]
    nodes[0].archive.peers = ["beta", "old", "removed"]
    stores = {node.name: node.run(20).store for node in nodes}

    async def query(minutes):
        async with cluster_of(stores, archives={node.name: node.archive for node in nodes[:2]}) as members:
            steps = Steps(nodes[0].now - minutes * MINUTE, nodes[0].now, minutes * MINUTE)
            return (await members[0].cluster.query(parse(f"sum(rate({REQUESTS}[1m]))"), steps, timeout_s=60)).answer

    result = asyncio.run(query(17))
    assert result.value.values[0] == pytest.approx([10, 15])
    assert list(result.notes.warnings) == [
        "removed is down or was removed, so its part of this period is missing",
        "old has only recent metrics, because its archive is off",
    ]
    assert not asyncio.run(query(5)).notes.warnings


@pytest.mark.system
def test_an_agent_remembers_last_night_by_default(tmp_path):
    flags = ("--storage-dir", str(tmp_path / "storage"))
    last_night = Agent(tmp_path, 1, WITH_CONTAINERS, *flags, behind_s=10 * 3600).start()
    try:
        (total,) = wait_until(
            lambda: last_night.prometheus("query", query="node_memory_MemTotal_bytes")["result"], tolerate=OSError
        )
    finally:
        last_night.stop()
    today = Agent(tmp_path, 1, WITH_CONTAINERS, *flags).start()
    try:
        (found,) = today.prometheus("query", query="max_over_time(node_memory_MemTotal_bytes[2h] offset 9h)")["result"]
        assert found["value"][1] == total["value"][1]
        assert today.prometheus("status/runtimeinfo")["storageRetention"] == "14d"
    finally:
        today.stop()
