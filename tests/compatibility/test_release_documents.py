"""Released programs compile, edit and read a release as a document."""

import dataclasses
from types import SimpleNamespace

import pytest

from manor.compose import compiler, orphans
from manor.compose.parser.model import Diagnostics
from manor.compose.service import Target
from manor.deployment.assemble import start_times
from manor.model import versions
from manor.model.release import ReleaseSpec
from manor.model.reports import Instance
from manor.model.rules import starts
from manor.model.rules.forecast import forecast_role
from manor.model.rules.pacing import writable_volumes
from manor.volumes import hazards, mounts
from tests.compose.test_compiler import Compiled
from tests.compose.unbuilt_release import release_with
from tests.volumes.test_hazards import release

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def test_a_compiled_release_is_edited_in_place(tmp_path):
    project = Compiled(tmp_path, "services: {web: {image: x}}").project
    native = compiler.compile_project(project, Target(), Diagnostics())
    assert list(native.release) == ["daemons", "commands", "role"]
    assert native.release["daemons"] == {"web": {"config": "/config/service.yaml", "patient": True, "named_ports": []}}
    current = release(db="a:/d")
    orphans.keep_orphans(native.release, current, orphans.find_orphans(native.release, current))
    assert "image: db" in native.files("live")["release.yaml"]


def test_the_rules_take_the_schedulers_former_structs():
    version = versions.read_versions({"v1": release(db="a:/d b:/e:ro") | {"role": {}}}).usable["v1"]
    db = version.daemons["db"]
    assert (db.config, db.named_volumes, db.volume_mounts["/d"]) == ("/config/db.yaml", ("a", "b"), {"volume": "a"})
    assert mounts.read_only_volumes(db.volume_mounts) == {"b"}
    assert writable_volumes(forecast_role("shop", version, {}, {}), "db") == ["a"]


@pytest.mark.parametrize("reader", ["read_versions", "read_releases"])
def test_a_role_gives_the_former_structs_back(reader):
    files = {"v0": release(db="a:/d") | {"role": {}}}
    role = forecast_role("shop", getattr(versions, reader)(files).usable["v0"], {}, {})
    assert role.versions == versions.read_versions(files)
    assert role.released_daemon("db", role.state.slot).named_volumes == ("a",)
    role.versions.usable["v0"].daemons["db"] = versions.Process(image="other")
    assert role.daemon_record("db", role.state.slot).image == "other"
    assert dataclasses.replace(role, versions=versions.Versions()).versions.usable == {}


def test_a_roles_instances_are_documents(monkeypatch):
    version = versions.read_versions({"v0": release(db="a:/d") | {"role": {}}}).usable["v0"]
    role = forecast_role("shop", version, {}, {})
    monkeypatch.setattr(type(role), "placed", lambda *_: {"node1": 1})
    (name,) = role.instance_names("db", "a", "node1", 1)
    role.nodes["node1"] = SimpleNamespace(state="alive", instances={f"shop/{name}": Instance(state="ready", since=3)})
    found = starts.reported_instances(this=role, daemon="db", slot="a")
    assert [(host, instance["since"]) for host, instance in found] == [("node1", 3)]


def test_mounts_are_read_from_documents():
    pinned = release(db="a:/d")
    everywhere = pinned | {"role": {"daemons": {"db": {"instances": {"per-node": "1"}}}}}
    assert mounts.read_mounts(pinned)["db"].paths_of("a") == ["/d"]
    assert mounts.per_node_volumes(everywhere) == {"a"}
    assert [hazard.kind for hazard in hazards.find_hazards("shop", pinned, everywhere, {"a"})] == ["different"]


def test_a_single_pass_returns_a_changed_copy(tmp_path):
    (tmp_path / "web.yaml").write_text("executable: /app")
    built = release_with({"daemons": {"web": {"image": "i", "config": "/web.yaml", "patient": True}}}, tmp_path)
    assert start_times.limit_patience(built).contents().daemons["web"].patient is False
    assert built.contents().daemons["web"].patient is True


def test_a_programs_own_step_accepts_a_document():
    from manor.deployment.deprecated.released_types import with_released_types

    def rename(spec: "ReleaseSpec") -> "ReleaseSpec":
        return ReleaseSpec.read({"daemons": {"app": spec.document["daemons"]["web"]}})

    document = {"daemons": {"web": {"config": "/web.yaml"}}}
    assert list(with_released_types(rename)(document).daemons) == ["app"]
    assert document == {"daemons": {"app": {"config": "/web.yaml"}}}
