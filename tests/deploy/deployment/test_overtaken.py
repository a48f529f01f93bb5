"""A deployment that another one overtakes checks and plans again, against that release."""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from manor.deploy.client import changes
from manor.deploy.deployment import deploy
from manor.deploy.deployment.assemble import provenance
from manor.deploy.deployment.assemble.checkout import Checkout
from manor.deploy.deployment.execute import upload
from manor.image_delivery.releases import encode_release
from manor.model.actions import RecordUnchanged
from manor.model.origin import Origin, origin_of
from manor.verwalter.scheduler.roles.operator_actions import HANDLERS
from tests.deploy.deployment.test_plan import kind, project  # noqa: F401 (fixtures)

SKIPPED = "was deployed from a later commit, which changed nothing"
RESTART = "has been deployed meanwhile; checking this deployment against that"


class Jobs:
    """Deploys the project's present build as if it came from a commit, which is a number."""

    def __init__(self, project, monkeypatch):  # noqa: F811
        self._project = project
        self._origin = None
        releases = project.cluster._play.runtime["shop"]
        monkeypatch.setattr(provenance, "read_checkout", lambda _: Checkout(self._origin))
        monkeypatch.setattr(provenance, "fetch_origins", lambda *_: {v: origin_of(one) for v, one in releases.items()})

    def deploy(self, commit, status=0, *, options="--strict", env_revision=None, after=None):
        """`after` lists the commits before it, by default all lower numbers."""
        ancestors = list(map(str, range(commit) if after is None else after))
        origin = Origin(deployer="ci", deployed_at=1, commit=str(commit), committed_at=commit, ancestors=ancestors)
        self._origin = replace(origin, env_revision=env_revision)
        return self._project.manor(f"deploy --no-build {options}", status)

    def revert(self):
        """Act as the job of commit 3, which reverts 2 and so finds nothing to change."""
        deployment = {"version": "v2", "commit": "3", "skipped": ["2"]}
        action = {"role": "shop", "action": "record_unchanged", "deployment": deployment}
        assert self._project.cluster.send_action(action)["ok"]

    @property
    def role(self):
        return self._project.cluster.view().projects["shop"]


@pytest.fixture
def jobs(project, monkeypatch):  # noqa: F811
    jobs = Jobs(project, monkeypatch)
    jobs.deploy(1, options="--version v2")
    return jobs


def after_first_call(monkeypatch, module, step, then):
    def call(*arguments, **keywords):
        monkeypatch.setattr(module, step, original)
        result = original(*arguments, **keywords)
        then()
        return result

    original = getattr(module, step)
    monkeypatch.setattr(module, step, call)


@pytest.mark.parametrize(
    ("module", "step"), [(deploy, "check_provenance"), (upload, "deliver_all")], ids=["in the build", "in the upload"]
)
def test_it_starts_over(project, monkeypatch, module, step):  # noqa: F811
    def overtake():
        project.cluster._play.runtime["shop"]["v3"] = next(iter(project.cluster._play.runtime["shop"].values()))
        project.cluster._releases.put("shop", "v3", encode_release(project.cluster._play.runtime["shop"]["v3"]))
        assert project.cluster.send_action({"role": "shop", "action": "start_update", "version": "v3"})["ok"]

    after_first_call(monkeypatch, module, step, overtake)
    output = project.manor("deploy --version v2")
    assert output.count(f"shop: v3 {RESTART}") == 1
    assert "v3" in project.cluster.changes[-1]["replaces"]
    assert project.cluster.view().projects["shop"].version == "v2"


def test_a_reverted_commit_is_refused_although_the_revert_changed_nothing(project, jobs):  # noqa: F811
    assert "nothing has changed" in jobs.deploy(3)
    project.build()
    assert SKIPPED in jobs.deploy(2, status=1)
    assert jobs.role.version == "v2"
    jobs.deploy(4, options="--strict --version v4")
    assert jobs.role.version == "v4"
    assert "runs the commit 4" in jobs.deploy(3, status=1)


@pytest.mark.parametrize(
    ("module", "step"), [(deploy, "read_projects_ahead"), (upload, "deliver_all")], ids=["build", "upload"]
)
def test_a_deployment_without_a_change_overtakes_too(project, jobs, monkeypatch, module, step):  # noqa: F811
    project.build()
    after_first_call(monkeypatch, module, step, jobs.revert)
    output = jobs.deploy(2, status=1)
    assert RESTART in output and SKIPPED in output
    assert jobs.role.version == "v2"


def test_a_refused_job_is_not_told_to_deploy_what_it_has_uploaded(project, jobs, monkeypatch):  # noqa: F811
    def overtake():
        changes.made("shop", "run the same command to deploy it")
        jobs.revert()

    project.build()
    after_first_call(monkeypatch, upload, "deliver_all", overtake)
    assert "run the same command" not in jobs.deploy(2, status=1)


def test_of_two_deployments_without_a_change_the_newer_commit_is_remembered(jobs, monkeypatch):
    after_first_call(monkeypatch, deploy, "confirm_plans", jobs.revert)
    assert RESTART in jobs.deploy(2, status=1)
    assert jobs.role.unchanged_deployment.commit == "3"


@pytest.mark.parametrize(("commit", "after"), [(1, [0]), (9, [0, 1])], ids=["the release's commit", "a branch"])
def test_another_deployment_without_a_change_keeps_it_refused(project, jobs, commit, after):  # noqa: F811
    jobs.deploy(3)
    assert "nothing has changed" in jobs.deploy(commit, after=after)
    project.build()
    assert SKIPPED in jobs.deploy(2, status=1)


def test_a_later_branch_without_a_change_blocks_nothing(project, jobs):  # noqa: F811
    assert "nothing has changed" in jobs.deploy(9, after=[0, 1])
    project.build()
    jobs.deploy(2, options="--strict --version v3")
    assert jobs.role.version == "v3"


def test_only_another_commit_or_other_stored_variables_are_sent(project, jobs):  # noqa: F811
    def actions(commit, **keywords):
        jobs.deploy(commit, **keywords)
        return [change["action"] for change in project.cluster.changes]

    assert actions(1) == []
    assert actions(2, options="--dry-run") == []
    assert actions(2) == ["record_unchanged"]
    assert actions(2) == []
    assert actions(2, env_revision=7) == ["record_unchanged"]
    assert actions(2, env_revision=7) == []


def test_a_scheduler_that_keeps_no_unchanged_deployment_is_sent_none(project, jobs, monkeypatch):  # noqa: F811
    fetch_role = deploy.fetch_role
    monkeypatch.setattr(deploy, "fetch_role", lambda *names: replace(fetch_role(*names), unchanged_deployment=UNSET))
    assert "nothing has changed" in jobs.deploy(2)
    assert project.cluster.changes == []


def test_it_fails_if_the_leader_refuses_the_record(jobs, monkeypatch):
    monkeypatch.delitem(HANDLERS, RecordUnchanged)
    assert "nothing has changed" not in jobs.deploy(2, status=1)
