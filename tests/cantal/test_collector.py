"""Sample timestamps and health checks when scans are late or stall."""

import random
from types import SimpleNamespace

import pytest

from manor.cantal.api import AgentApi
from manor.cantal.collector import Collector, CollectorOptions
from manor.cantal.integrations.integration import Inbox
from manor.cantal.store.series import labels_of
from manor.http.errors import HttpProblem


class Clock:
    now = 1_700_000_000_000

    def wall_ms(self):
        return self.now

    boot_ms = wall_ms


def test_samples_carry_the_time_they_were_read(tmp_path):
    clock, rng, inboxes = Clock(), random.Random(1), {name: Inbox() for name in ("first", "last", "scraped")}
    collector = Collector(CollectorOptions(proc_root=tmp_path, sys_root=tmp_path), clock)

    def scan(tick):
        for name in ("first", "last"):
            inboxes[name].put([labels_of(name)], [clock.now], {})
            inboxes[name].scan(tick)
            clock.now += rng.choice([0, 700, 2500])
        inboxes["scraped"].scan(tick)

    collector.scanner.scan = scan
    for _ in range(100):
        clock.now += 200
        inboxes["scraped"].put([labels_of("scraped")], [clock.now], {}, read_at=clock.now)
        clock.now += rng.randrange(200, 3000)
        collector.step()
    ((_, samples),) = collector.store.view().select((), 3_600_000, clock.now, clock.now).blocks()
    assert samples.present.sum(axis=1).min() > 50
    assert abs(samples.values - samples.times)[samples.present].max() <= 5


def test_health_checks_fail_before_the_first_scan_and_after_a_stall(tmp_path):
    clock = Clock()
    collector = Collector(CollectorOptions(proc_root=tmp_path, sys_root=tmp_path), clock)
    api = AgentApi(collector, None, membership=None, keys=None, status=None, processes=None)
    healthy, ready = (SimpleNamespace(parameters={"check": check}) for check in ("healthy", "ready"))
    assert api.probe(healthy).status == 200
    with pytest.raises(HttpProblem, match="first scan"):
        api.probe(ready)
    collector.step()
    assert api.probe(ready).status == 200
    clock.now += 60_000
    for request in (healthy, ready):
        with pytest.raises(HttpProblem, match="60 s ago"):
            api.probe(request)
