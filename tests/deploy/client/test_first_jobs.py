"""A wait for services that the first migration holds back, under the real scheduler."""

import pytest

from manor.deploy.client.conditions.services import ServicesSettled
from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.wait import Done, Failed, Waiting
from tests.deploy.compose.unbuilt_release import unbuilt_release
from tests.verwalter.scheduler.simulated_cluster import after, edit_input, simulate

PROJECT = """
services:
  web: {image: app, depends_on: {seed: {condition: service_completed_successfully}}}
  seed: {image: app, restart: "%s"}
"""
FAILED = Failed("it waits for seed, which has failed")


def wait_after_failures(directory, restart, *, is_mended):
    """Return the outcome of a wait of up to a minute, which begins after the job has failed."""
    play = simulate("schema: 1\nroles: {}")
    play.runtime["shop"] = {"v1": unbuilt_release(directory, PROJECT % restart).metadata}
    nodes, failed = {}, set()

    def fail(document):
        nodes.update(document["nodes"])
        for node in nodes.values():
            for id, job in node["report"]["jobs"].items():
                if id in failed or (is_failing and job["status"] == "done"):
                    failed.add(id)
                    job.update(status="failed", exit=1, ended=job["started"])

    edit_input(play, fail)
    is_failing = True
    after(play, 1)
    is_failing = not is_mended
    settled, began = ServicesSettled("shop", ready=["web"]), play.now
    while True:
        waited_s = (play.now - began) / 1000
        responses = {
            "/v1/schedule": {"data": play.schedule},
            "/v1/nodes": {name: {"state": node["state"], "report": node["report"]} for name, node in nodes.items()},
            "/v1/status": {"leader": {"hostname": "n1"}},
        }
        outcome = settled(ClusterSnapshot.of(responses, waited_s, waited_s))
        if not isinstance(outcome, Waiting) or waited_s > 60:
            return outcome
        after(play, 0.01)


@pytest.mark.parametrize("restart", ["no", "on-failure"])
def test_it_fails_when_the_job_does(tmp_path, restart):
    assert wait_after_failures(tmp_path, restart, is_mended=False) == FAILED


def test_it_goes_on_if_the_next_attempt_succeeds(tmp_path):
    assert wait_after_failures(tmp_path, "on-failure", is_mended=True) == Done([])
