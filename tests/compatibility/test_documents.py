"""A released program passes and edits documents where `deployment` now has frozen structs."""

import dataclasses
from datetime import date
from importlib import import_module

import pytest

from manor.compatibility.retired.deployment import compose_deployment
from manor.deployment.assemble.from_images import release_of
from manor.deployment.execute import ingress_changes
from manor.deployment.manifest import ProjectRole
from manor.deployment.options import DeployOptions
from manor.deployment.plan.goal import Goal
from manor.deployment.plan.requests import Change
from manor.deployment.session import CallbackDisplay
from manor.model.allowances import Allowances
from manor.model.ingress.routes import declared_routes

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def released(module):
    return import_module(f"manor.deployment.{module}")


@pytest.fixture
def role(tmp_path):
    (tmp_path / "app/config").mkdir(parents=True)
    (tmp_path / "app/config/web.yaml").write_text("executable: /app")
    return ProjectRole(image="./app")


def test_an_assembled_release_is_frozen(tmp_path, role):
    release = release_of(tmp_path, "shop", role)
    with pytest.raises(dataclasses.FrozenInstanceError):
        release.version = "v1"
    with pytest.raises(AttributeError, match="immutable"):
        release.spec.daemons["web"].image = "other"


def test_a_step_changes_a_released_release_in_place(tmp_path, role):
    release = released("release").release_of(tmp_path, "shop", role)
    web = release.metadata["daemons"]["web"]
    web |= {"patient": True, "own": 1}
    released("start_times").limit_patience(release)
    assert web == {"config": "/config/web.yaml", "image": "app", "patient": False, "own": 1}


def test_documents_are_decoded():
    assert released("published_routes").is_in_roles_file({"version": "v1"})
    assert released("safeguard").volumes_of({"commands": {"job": {"named_volumes": ["data"]}}}) == {"data"}
    assert released("upload").next_version({"shop": {"versions": ["v20260102.4"]}}, date(2026, 1, 2)) == "v20260102.5"


def test_a_function_that_edited_a_document_still_does():
    release = {"daemons": {"web": {"image": "i", "own": 1}}}
    released("architectures").record_architecture(release, "arm64")
    assert release == {"daemons": {"web": {"image": "i", "own": 1, "architecture": "arm64"}}}


@pytest.mark.parametrize(
    ("path", "result"), [("compose_project", "Release"), ("assemble.compose_project", "BuiltRelease")]
)
def test_each_path_builds_the_type_that_it_was_released_with(tmp_path, monkeypatch, role, path, result):
    (tmp_path / "compose.yaml").write_text("name: shop\nservices: {web: {image: x}}")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(compose_deployment, "build_release", lambda *_: release_of(tmp_path, "shop", role))
    deployment = released(path).ComposeDeployment(DeployOptions())
    assert type(deployment.release(role, CallbackDisplay(print))).__name__ == result


def test_a_callback_that_is_not_given_is_none():
    assert Goal(project="shop").kill is None
    assert Change(None, None).kill is None


def test_allowances_stand_in_for_a_sandbox(monkeypatch):
    (route,) = declared_routes("shop/web", {"publish": ["8000:80"]})
    sandboxes = {"a": Allowances(ports=((80, 443),)), "b": Allowances(ports=((80, 8000),))}
    forbidding = []

    def closed(role, forbids, snapshot):
        forbidding.extend(node for node in sandboxes if forbids(node, route))

    monkeypatch.setattr(ingress_changes, "forbidden_routes_closed", closed)
    monkeypatch.setattr(ingress_changes, "_wait", lambda _, condition: condition(None))
    monkeypatch.setattr(ingress_changes, "_require_applied", lambda _: None)
    ingress_changes.wait_for_refusals(None, "shop", sandboxes)
    assert forbidding == ["a"]
