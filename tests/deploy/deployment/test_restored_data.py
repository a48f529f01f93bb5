"""`manor deploy` runs the jobs on data that was replaced, although nothing else has changed."""

from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from manor.cli.data import volumes
from manor.config.errors import ManorError
from manor.config.findings import warn
from manor.data.backup.choice.facts import RestoreRequest
from manor.data.backup.restore_plan import plan_restore
from manor.data.backup.restore_records import restored_releases
from manor.data.volume_operations.load import LoadPlan
from manor.deploy.deployment.execute import migrations
from manor.model.views.volumes import VolumeInfo
from manor.model.volumes.pin import OffSiteBackup
from tests.data.backup.test_restore_plan import DATA, facts, pin, taken
from tests.deploy.deployment.test_plan import kind, project
from tests.verwalter.scheduler.simulated_cluster import edit_input

__all__ = ["kind", "project"]  # fixtures


@pytest.fixture
def shop(project, monkeypatch):
    """A project with a migration, whose volume has just got other content."""
    Path("image2/config/migrate.yaml").write_text("kind: Command\nexecutable: /migrate\n")
    Path("release.yaml").write_text("role: {daemons: {app: {}}, commands: {migrate: {before-deploy: true}}}")
    project.manor("deploy --no-build")
    for action in ({"action": "lock_volume"}, {"action": "unlock_volume", "filled": "yes"}):
        assert project.cluster.send_action({"role": "_cluster", "volume": DATA, "id": "load", **action})["ok"]
    monkeypatch.setattr(migrations, "process_log_lines", lambda *_: "\n    no such table")
    return project


def runs(project):
    return len(project.cluster._play.machines["node1"].jobs)


def test_the_next_deployment_runs_the_jobs_once_without_a_new_release(shop):
    before = shop.cluster.view().project("shop")
    assert "shop: would run migrate" in shop.manor("deploy --no-build --dry-run").splitlines()
    assert runs(shop) == 1
    output = shop.manor("deploy --no-build")
    assert "migrate: done" in output and "nothing has changed" not in output
    assert [action["action"] for action in shop.cluster.changes] == ["migrate"]
    now = shop.cluster.view().project("shop")
    assert (now.version, now.rollback_to, runs(shop)) == (before.version, before.rollback_to, 2)
    assert "nothing has changed" in shop.manor("deploy --no-build")
    assert runs(shop) == 2


def test_a_failed_job_fails_each_deployment(shop):
    def fail(document):
        for job in document["nodes"]["node1"]["report"]["jobs"].values():
            job.update(status="failed", exit=3)

    edit_input(shop.cluster._play, fail)
    for count in (2, 3):
        output = shop.manor("deploy --no-build", 1)
        assert "the restored data is not migrated: migrate failed: exit status 3\n    no such table" in output
        assert runs(shop) == count


def test_a_service_that_has_failed_on_the_old_schema_is_started_again(shop):
    def fail_until_replaced(document):
        for name, instance in document["nodes"]["node1"]["report"]["instances"].items():
            if name in failed:
                instance.update(state="failed", error="exit status 1")

    failed = {instance.name for instance in shop.cluster.view().instances}
    edit_input(shop.cluster._play, fail_until_replaced)
    assert "1 of 1 ready" in shop.manor("deploy --no-build")
    assert [action["action"] for action in shop.cluster.changes] == ["migrate", "restart"]


@pytest.mark.parametrize(("command", "written_ts"), [("load", 1000), ("promote", 1000), ("promote", 3000)])
def test_a_load_and_a_promotion_warn_before_they_ask(shop, monkeypatch, capsys, command, written_ts):
    def decline(*_, asks_anyway=False, refusal=None, **__):
        assert asks_anyway or refusal
        raise ManorError("not confirmed")

    volume = VolumeInfo(name=DATA, copies=["node2"], off_site=OffSiteBackup(ts=2000))
    evidence = SimpleNamespace(copy_of=lambda _: SimpleNamespace(written_ts=written_ts))
    monkeypatch.setattr(volumes, "gather_evidence", lambda *_: evidence)
    monkeypatch.setattr(volumes, "check_copy_exists", lambda *_, **__: [])
    monkeypatch.setattr(volumes, "prepare_load", lambda *_: LoadPlan(volume=volume, node="node1"))
    monkeypatch.setattr(volumes, "find_volume", lambda *_: volume)
    monkeypatch.setattr(volumes, "fetch_inventory", lambda _: SimpleNamespace(live_nodes={"node2"}))
    monkeypatch.setattr(volumes, "confirm_and_fence", decline)
    access = SimpleNamespace(
        schedule=lambda: shop.cluster.view().schedule,
        say=print,
        warn=partial(warn, say=print),
        set_fences={},
        remote=None,
    )
    with pytest.raises(ManorError, match="not confirmed"):
        getattr(volumes.Volumes(access), command)(SimpleNamespace(name=DATA, file=None, node="node2", yes=False))
    output = "".join(capsys.readouterr())
    assert "warning: the data for shop/data may lack the changes that `migrate`" in output
    assert ("may be newer (`manor backup restore --lost`)" in output) == (command == "promote" and written_ts < 2000)


@pytest.mark.parametrize(("into", "cluster", "release"), [(None, "own", "v1"), ("staging", "own", ""), (None, "b", "")])
def test_the_release_of_a_backup_counts_only_in_its_own_project_and_cluster(into, cluster, release):
    known = facts([taken(2, release="v1", cluster=cluster)], {DATA: pin()} if cluster == "own" else {})
    plan = plan_restore(RestoreRequest(name="shop", into=into), known)
    assert restored_releases(plan, known) == {f"{into or 'shop'}/data": release}


def test_undoing_a_restore_does_not_doubt_the_migrations(shop, monkeypatch, capsys):
    plan = LoadPlan(volume=SimpleNamespace(name=DATA), node="node1", is_of_running_release=True)
    monkeypatch.setattr(volumes, "prepare_load", lambda *_: plan)
    monkeypatch.setattr(volumes, "confirm_and_fence", lambda *_, **__: None)
    monkeypatch.setattr(volumes, "run_load", lambda *_, **__: None)
    access = SimpleNamespace(schedule=lambda: shop.cluster.view().schedule, say=print, set_fences={})
    capsys.readouterr()
    volumes.Volumes(access).load(SimpleNamespace(name=DATA, file=None, node=None, yes=False))
    assert capsys.readouterr().out == "shop/data is loaded on node1\n"
