"""The released steps of a deployment still call their callbacks, and give the releases that they gave."""

import dataclasses
from contextlib import ExitStack
from pathlib import Path

import pytest

from manor.cli.projects import deploy
from manor.delivery.progress import LinesDisplay
from manor.deployment import change
from manor.deployment.assemble import compose_project
from manor.deployment.execute import upload
from manor.deployment.options import DeployOptions
from manor.deployment.plan.requests import Change
from manor.deployment.plan.steps import Wanted
from manor.deployment.release import BuiltRelease
from manor.deployment.session import Session
from manor.deployment.state import read_state
from manor.model.release import ReleaseSpec
from manor.model.responses import RoleInfo
from tests.compatibility.test_stored_releases import COMPOSE_FILES, build_without_vagga, write_files
from tests.compatibility.test_stored_releases import node as node
from tests.deployment.test_plan import kind as kind
from tests.deployment.test_plan import project as project

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def test_a_compose_deployment_and_an_adjusted_release(node):
    write_files(Path(), COMPOSE_FILES)
    options = DeployOptions(no_follow=True, version="v2")
    compose = compose_project.ComposeDeployment(options)
    role = compose.prepare(node, RoleInfo(), None, LinesDisplay())
    build_without_vagga(options, compose.root, {}, None, compose.vagga_file)
    built = compose.release(role, LinesDisplay())

    def adjust(release):
        assert release.spec.daemons == built.spec.daemons
        return release.with_spec(ReleaseSpec.read({**release.metadata, "owner": "ann"}))

    assert deploy.deploy_project(options, None, LinesDisplay(), ExitStack(), adjust) == "v2"
    assert node.releases.metadata("shop", "v2")["owner"] == "ann"


def test_a_change_calls_back_in_order(project):
    events = []
    session = Session(agent=project.cluster, display=LinesDisplay())
    assert session.agent is session.reads.agent is project.cluster
    state = read_state(project.cluster.view(), "shop")
    killing = Change(state, Wanted(counts={"app": 0}), kill=lambda _view, service: events.append(service))
    change.apply_changes(
        session,
        [killing],
        DeployOptions(),
        on_accepted=lambda plans: events.append(plans[0].counts),
        on_delivered=lambda: events.append("delivered"),
    )
    assert events[:3] == [{"app": 0}, "delivered", "app"]


def test_a_release_keeps_its_callbacks():
    delivered = []
    release = BuiltRelease("shop", None, Path(), "app", ReleaseSpec(), explain=print)
    release = dataclasses.replace(release, deliver_images=delivered.append)
    upload.deliver(None, release, None, publish=False)
    assert (release.explain, release.deliver_images, delivered) == (print, delivered.append, [release])
