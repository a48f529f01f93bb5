"""`manor ps` shows a failing release whenever `manor status` does."""

import json

import msgspec
import pytest

from manor.model.role_state import Baseline, Fallback, Watch
from manor.model.verdict import Verdict
from tests.deploy.client.troubled_cluster import TroubledCluster


@pytest.fixture
def cluster(tmp_path, monkeypatch, capsys):
    cluster = TroubledCluster(tmp_path, monkeypatch, capsys)
    cluster.build()
    assert cluster.manor("deploy --no-build") == 0, cluster.output
    return cluster


def listed(cluster):
    assert cluster.manor("ps --json app queue") == 0, cluster.output
    return {service["service"]: (service["state"], service["error"]) for service in json.loads(cluster.output)}


def test_a_worse_release_that_stays_live(cluster):
    role = cluster.play.schedule["roles"]["shop"]
    reason = "app fails 67% of its requests"
    verdict = Verdict(
        version=role["version"], compared_with="v0", outcome="worse", since=1, reason=reason, service="app"
    )
    watch = Watch(verdict=verdict, baseline=Baseline(since_ts=0, until_ts=1), fallback=Fallback(version="v0"))
    cluster.play.schedule["state"]["shop"]["watch"] = msgspec.to_builtins(watch)

    assert listed(cluster) == {
        "app": ("failing", f"{role['version']} is worse than v0: when the two were compared, {reason}"),
        "queue": ("running", None),
    }


@pytest.mark.parametrize("is_paused", [False, True])
def test_an_update_that_has_failed_and_is_not_rolled_back(cluster, is_paused):
    cluster.build()
    cluster.start_s = 400
    assert cluster.manor("deploy --no-build --no-follow") == 0, cluster.output
    cluster.advance(10)
    assert listed(cluster)["app"] == ("starting", None)
    update = cluster.play.schedule["roles"]["shop"]["update"]

    if is_paused:
        update.update(paused=True, reason="it keeps failing")
        assert cluster.manor("ps") == 0
        assert f"the update to {update['to']} was paused: it keeps failing; see `manor status`" in cluster.output
    else:
        update.update(overdue="app")
        error = f"app is still not ready, and {update['to']} will not roll back by itself"
        assert listed(cluster)["app"] == ("failing", error)
