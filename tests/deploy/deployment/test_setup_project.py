"""`manor run` deploys a project with only some services, unless someone has deployed it meanwhile."""

from pathlib import Path

import pytest

from manor.cli.projects.deploy import run_compose
from manor.deploy.client.snapshot import ClusterView
from manor.deploy.deployment.assemble.compilation import load_compose
from manor.deploy.deployment.options import DeployOptions
from manor.deploy.deployment.runs.setup_project import DeployedMeanwhile, SetupProject
from manor.image_delivery.progress import LinesDisplay
from manor.model.responses import RoleInfo
from tests.compatibility.test_stored_releases import COMPOSE_FILES, recorded, write_files
from tests.compatibility.test_stored_releases import node as node


def deploy_only_db():
    write_files(Path(), COMPOSE_FILES)
    source = load_compose(DeployOptions(no_follow=True, version="v2"))
    return run_compose(SetupProject(source, {"db"}), None, LinesDisplay())


def test_only_the_named_services_start(node):
    assert deploy_only_db() == {"shop": "v2"}
    daemons = node.releases.metadata("shop", "v2")["role"]["daemons"]
    assert {name for name, daemon in daemons.items() if daemon.get("instances") != "0"} == {"db"}


def test_a_deployed_project_is_not_replaced(node, monkeypatch):
    monkeypatch.setattr(ClusterView, "projects", {"shop": RoleInfo(version="v1")})
    node.publish("v1", recorded("compose"))
    with pytest.raises(DeployedMeanwhile):
        deploy_only_db()
    assert node.version == "v1"
