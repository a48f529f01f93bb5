"""A successor's `start_period` counts as work on the data, which puts off its rollback."""

import time
from types import SimpleNamespace

import pytest

from manor.lithos.master.data_observer import DataObserver
from manor.model.data_observation import DataRequest


@pytest.mark.parametrize(
    ("entry", "state", "age_s", "work"),
    [
        ("web-b", "starting", 20, ["the `start_period` of web is 600 s"]),
        ("web-b", "starting", 610, []),
        ("web-b", "ready", 20, []),
        ("web-a", "starting", 20, []),
    ],
)
def test_only_a_starting_successor_is_awaited_until_it_ends(entry, state, age_s, work):
    instance = SimpleNamespace(container=SimpleNamespace(readiness=SimpleNamespace(slow_start_s=600)))
    observer = DataObserver(None, None, {}, instance_of=lambda _: instance, spawn=None, responded=None)
    status = SimpleNamespace(name=f"shop/{entry}.0", state=state, since=(time.time() - age_s) * 1000)
    request = DataRequest(id="1", baseline="1", entries={"web-b": ("data",)})
    assert list(observer._start_periods(request, [status])) == work
