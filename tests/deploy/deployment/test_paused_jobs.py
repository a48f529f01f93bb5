"""`manor stop` pauses a schedule, and `manor start` resumes it."""

import pytest

from manor.deploy.deployment.plan.review import check_manual_counts
from manor.model.schedule_parts import Schedule
from tests.deploy.deployment.scheduled_cluster import ScheduledCluster
from tests.verwalter.scheduler.simulated_cluster import after, changes, release

ROLES = """schema: 1
roles:
  site:
    daemons: {web: {instances: 1}}
    commands: {migrate: {schedule: every 10m}}
"""


@pytest.fixture
def cluster(monkeypatch, capsys):
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", "site")
    return ScheduledCluster(ROLES, monkeypatch, capsys)


def count_runs(cluster):
    return sum("run migrate on" in line for line in changes(cluster.play.rounds(20)))


@pytest.mark.parametrize(
    ("commands", "runs"),
    [
        (["stop migrate"], 0),
        (["stop"], 0),
        (["stop", "start web"], 0),
        (["stop web"], 2),
        (["stop migrate --dry-run"], 2),
        (["stop migrate", "start migrate"], 2),
        (["stop migrate", "start"], 2),
    ],
)
def test_a_job_runs_unless_it_is_paused(cluster, commands, runs):
    for command in commands:
        cluster.manor(command)
    assert count_runs(cluster) == runs
    assert ("next run" if runs else "paused by") in cluster.manor("ps migrate")


def test_a_pause_outlasts_a_release_and_its_runs_are_not_made_up_for(cluster):
    cluster.follow(cluster.manor("scale migrate=0", status=1))
    release(cluster.play, "v2")
    assert count_runs(cluster) == 0
    assert "1/1" in cluster.manor("ps web")
    [warning] = map(str, check_manual_counts(Schedule(cluster.play.schedule), "site", {"web"}, {"migrate"}))
    assert not list(check_manual_counts(Schedule(cluster.play.schedule), "site", {"web"}, jobs=set()))
    while cluster.play.now % 600_000 > 300_000:  # no regular run may come due during the command
        after(cluster.play, 1)
    cluster.follow(warning)
    assert cluster.play.schedule["state"]["site"]["cron"]["migrate"].get("run") is None
    assert count_runs(cluster) == 2


def test_ps_names_a_schedule_that_never_matches(monkeypatch, capsys):
    cluster = ScheduledCluster(ROLES.replace("every 10m", "0 0 31 2 *"), monkeypatch, capsys)
    assert "never runs: no date matches `0 0 31 2 *`" in cluster.manor("ps -p site")
