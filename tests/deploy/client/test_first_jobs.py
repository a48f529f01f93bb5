"""Waits that the first migration holds back, under the real scheduler."""

import math

import pytest

from manor.deploy.client.conditions.runs import SetupFinished
from manor.deploy.client.conditions.services import ServicesSettled
from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.timeouts import SEEN_WITHIN_S
from manor.deploy.client.wait import Done, Failed, Waiting
from manor.verwalter.scheduler import simulation
from tests.deploy.compose.unbuilt_release import unbuilt_release
from tests.verwalter.scheduler.simulated_cluster import after, answer_to, edit_input, simulate

PROJECT = """
services:
  web: {image: app, depends_on: {seed: {condition: service_completed_successfully}}}
  seed: {image: app, restart: "%s"}
"""
FAILURES = {
    ServicesSettled: Failed("it waits for seed, which has failed"),
    SetupFinished: Failed("seed has failed; see `manor logs shop/seed`, or add --no-deps"),
}


@pytest.fixture(params=["scale", "run"])
def condition(request):
    return ServicesSettled("shop", ready=["web"]) if request.param == "scale" else SetupFinished("shop", "v1")


class Shop:
    """A project whose job fails as often as `failures_left` says."""

    def __init__(self, directory, restart, failures_left=math.inf):
        self.play = simulate("schema: 1\nroles: {}")
        self.play.runtime["shop"] = {"v1": unbuilt_release(directory, PROJECT % restart).metadata}
        self.nodes, self.failed, self.failures_left = {}, set(), failures_left
        edit_input(self.play, self.report_failures)
        self.play.round()

    def report_failures(self, document):
        self.nodes.update(document["nodes"])
        for node in self.nodes.values():
            for id, job in node["report"]["jobs"].items():
                if id not in self.failed and self.failures_left and job["status"] == "done":
                    self.failed.add(id)
                    self.failures_left -= 1
                if id in self.failed:
                    job.update(status="failed", exit=1, ended=job["started"])

    def ask(self, condition, waited_s):
        nodes = {name: {"state": node["state"], "report": node["report"]} for name, node in self.nodes.items()}
        responses = {
            "/v1/schedule": {"data": self.play.schedule},
            "/v1/nodes": nodes,
            "/v1/status": {"leader": {"hostname": "n1"}},
        }
        return condition(ClusterSnapshot.of(responses, waited_s, waited_s))

    def wait(self, condition):
        """Return the outcome of a wait of up to two minutes, and how long it took."""
        began = self.play.now
        while True:
            waited_s = (self.play.now - began) / 1000
            if not isinstance(outcome := self.ask(condition, waited_s), Waiting) or waited_s > 120:
                return outcome, waited_s
            after(self.play, 0.01)


@pytest.mark.parametrize("restart", ["no", "on-failure"])
def test_a_wait_that_begins_after_the_failure_fails(tmp_path, condition, restart):
    shop = Shop(tmp_path, restart)
    after(shop.play, 1)
    assert shop.wait(condition)[0] == FAILURES[type(condition)]


def test_it_goes_on_if_the_next_attempt_succeeds(tmp_path, condition):
    shop = Shop(tmp_path, "on-failure")
    after(shop.play, 1)
    shop.failures_left = 0
    assert isinstance(shop.wait(condition)[0], Done)


def test_a_job_that_is_not_retried_ends_the_wait_at_once(tmp_path, condition):
    outcome, waited_s = Shop(tmp_path, "no").wait(condition)
    assert outcome == FAILURES[type(condition)]
    assert waited_s < SEEN_WITHIN_S


@pytest.mark.parametrize("job_ms", [500, 20_000], ids=["within-the-backoff", "retried-without-a-pause"])
@pytest.mark.parametrize("failures", [1, 2])
def test_one_retry_is_awaited(tmp_path, monkeypatch, condition, job_ms, failures):
    monkeypatch.setattr(simulation, "JOB_MS", job_ms)
    outcome, _ = Shop(tmp_path, "on-failure", failures).wait(condition)
    assert isinstance(outcome, Done) if failures == 1 else outcome == FAILURES[type(condition)]


def test_the_last_deployments_failure_on_a_lagging_node_does_not_end_the_wait(tmp_path, condition):
    shop = Shop(tmp_path, "no", failures_left=1)
    after(shop.play, 1)
    assert isinstance(shop.ask(condition, SEEN_WITHIN_S - 1), Waiting)
    assert answer_to(shop.play, role="shop", action="migrate", version="v1")["ok"]
    assert isinstance(shop.wait(condition)[0], Done)
