"""What the user of a Compose project reads from `manor deploy` and `manor rollback`, and what a repetition does."""

import math
import re
import sys
from unittest import mock

import pytest

from manor.deploy.deployment.execute import follow
from tests.deploy.client.troubled_cluster import NODES, RELEASE, WORKER, TroubledCluster

INTERNAL = re.compile(r"\broles?\b|\bdaemons?\b|verwalter-ctl|cantal|lithos|\d+\.\d+\.\d+\.\d+")


class Shop(TroubledCluster):
    def sleep(self, seconds):
        self._read_output()
        self.advance(max(seconds, 1 if self.took_s > 10 else 0))

    def deploy(self, *options):
        self.build()
        release = RELEASE.replace("1000", "100") + "project: {name: shop, kind: compose}\n"
        (self._directory / "release.yaml").write_text(release)
        return self.run(" ".join(["deploy --no-build", *options]))

    def run(self, words):
        """Return the exit status, and the lines of the output with short names for the versions."""
        status = self.manor(words)
        assert not INTERNAL.search(self.output), self.output
        return status, re.sub(r"v\d{8}\.", "v", self.output).splitlines()


@pytest.fixture
def shop(tmp_path, monkeypatch, capsys):
    """It runs v3, from `image3`."""
    shop = Shop(tmp_path, monkeypatch, capsys)
    for _ in range(3):
        assert shop.deploy()[0] == 0
        shop.advance(30)
    return shop


def test_a_pipe_gets_one_line_for_each_service(shop):
    assert shop.deploy() == (
        0,
        [
            "shop: uploading",
            "shop: deploying v4",
            "app: 1 of 1 ready",
            "queue: 1 of 1 ready",
            "shop: v4, 2 of 2 ready",
        ],
    )


def test_a_terminal_shows_one_row_for_each_service(shop, monkeypatch):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("TERM", "dumb")  # only the last state of the rows is printed
    shop.start_s = 50
    status, lines = shop.deploy()
    rows = [" ".join(line.split()) for line in lines[:4]]
    assert (status, rows) == (0, ["shop done", "app 1 of 1 ready", "queue 1 of 1 ready", "shop: v4, 2 of 2 ready"])


def test_a_release_that_hangs_ends_with_the_cause_and_a_remedy(shop):
    shop.start_s = math.inf
    status, lines = shop.deploy()
    assert (status, lines[2:4]) == (1, ["app: starting on n3", "queue: starting on n3"])
    assert lines[5].startswith("manor deploy: shop: v4 was rolled back: no progress within 100 s; waited for app")
    assert lines[6] == "shop stays on v3. Fix the cause and deploy again; `manor logs shop` shows more."


def test_a_lost_cluster_is_named_by_its_nodes(shop):
    shop.after_change = lambda: shop.powered_off.update(NODES)
    status, lines = shop.deploy()
    assert status == 3 and lines[-2].endswith("the rollout of shop v4 continues; run the same command to follow it")
    assert "n1 does not respond" in lines[-1]


def test_a_command_that_only_follows_a_rollout_says_that_it_continues(shop, monkeypatch):
    assert shop.deploy("--no-follow")[0] == 0
    monkeypatch.setattr(follow._Follower, "__call__", mock.Mock(side_effect=KeyboardInterrupt))
    status, lines = shop.run("deploy --no-build")
    assert status == 130 and lines[-1].endswith("the rollout of shop v4 continues; run the same command to follow it")


def test_a_stopped_verwalter_is_named_before_anything_changes(shop):
    shop.stop_verwalter(WORKER)
    status, (_, cause, remedy) = shop.run("rollback")
    assert cause.endswith("nothing was rolled back: manor on n3 does not respond, where shop runs app, queue")
    assert status == 1 and "`systemctl start verwalter` on n3" in remedy
    assert shop.took_s < 30 and not shop.changes


def test_a_rollback_that_loses_a_verwalter_stays_in_force_and_is_not_taken_twice(shop):
    shop.after_change = lambda: shop.stop_verwalter(WORKER)
    status, lines = shop.run("rollback")
    assert status == 1 and lines[-2].endswith("v2 is not in force everywhere: manor on n3 does not respond")
    assert any(at <= 10 and "waits for manor on n3" in line for at, line in shop.lines)
    shop.advance(300)
    shop.heal()
    shop.after_change = lambda: None
    shop.advance(60)
    assert (shop.run("rollback")[0], shop.images()) == (0, {"image2"})
    assert (shop.run("rollback")[0], shop.images()) == (0, {"image1"}), "a rollback that has succeeded is a step"


def test_a_failed_rollback_is_tried_again_also_from_another_computer(shop, monkeypatch, tmp_path):
    shop.start_s = math.inf
    status, lines = shop.run("rollback")
    assert status == 1 and "the rollback to v2 has failed: no progress" in lines[-2]
    shop.start_s = 2
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "other"))
    assert (shop.run("rollback")[0], shop.images()) == (0, {"image2"})
