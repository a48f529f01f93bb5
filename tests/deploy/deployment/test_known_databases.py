"""A database whose server only the nodes can recognise stays one when its service is renamed, or the rename undone."""

from types import SimpleNamespace

import pytest

from manor.deploy.deployment.plan.planner import make_plan
from manor.deploy.deployment.plan.steps import Wanted
from manor.deploy.deployment.state import fetch_state, follow_data
from manor.model.release import ReleaseSpec
from manor.model.responses import RoleInfo
from manor.model.views.guarantees import Effect, Topic
from tests.deploy.client.responses import decoding, release_base
from tests.deploy.compose.unbuilt_release import unbuilt_release

DATA = {"/db": {"volume": "data"}}
ON_HOST = {"volume": "/", "subpath": "srv/db"}


def release(**mounts):
    daemons = {}
    for name, by_path in mounts.items():
        volumes = sorted({mount["volume"] for mount in by_path.values()} - {"/"})
        daemons[name] = {"image": "i", "named_volumes": volumes, "volume_mounts": by_path}
    return ReleaseSpec.read({"daemons": daemons})


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        pytest.param({"db": DATA}, {"sql": DATA}, {"db", "sql"}, id="renamed"),
        pytest.param({"db": DATA, "app": {}}, {"app": DATA, "db": {}}, {"app"}, id="swapped"),
        pytest.param({"db": DATA}, {"db": DATA, "dump": DATA}, {"db"}, id="a new sidecar"),
        pytest.param({"db": DATA, "dump": DATA}, {"dump": DATA}, {"db"}, id="a sidecar stays"),
        pytest.param({"db": DATA}, {"sql": DATA, "dump": {"/in": DATA["/db"]}}, {"db", "sql"}, id="mounted elsewhere"),
        pytest.param({"db": DATA}, {"dump": {"/db": {"volume": "data", "read_only": True}}}, {"db"}, id="read-only"),
        pytest.param({"db": DATA}, {"sql": {"/db": {"volume": "other"}}}, {"db"}, id="another volume"),
    ],
)
def test_a_database_follows_its_volume(before, after, expected):
    assert follow_data({"db": "data"}, release(**before), release(**after)) == dict.fromkeys(expected, "data")


def test_a_database_follows_its_host_directory():
    after = release(sql={"/sql": ON_HOST}, app={"/db": ON_HOST | {"subpath": "srv/app"}})
    assert follow_data({"db": "/db"}, release(db={"/db": ON_HOST}), after) == {"db": "/db", "sql": "/sql"}


@pytest.mark.parametrize("options", ["", "deploy: {update_config: {order: start-first}}"])
def test_the_guarantees_of_a_rollback_to_the_old_name(tmp_path, options):
    def named(service, version):
        (tmp_path / version).mkdir()
        database = f"{service}: {{image: mariadb, volumes: ['data:/db'], {options}}}"
        text = f"services:\n  web: {{image: app}}\n  {database}\nvolumes: {{data: {{}}}}"
        return unbuilt_release(tmp_path / version, text, version).spec

    old, renamed = named("db", "v1"), named("sql", "v2")
    state = {"version": "v2", "version_ts": 0, "slots": {}, "previous": "v1", "databases": {"sql": "data"}}
    responses = {
        "/v1/schedule": {"data": {"state": {"shop": state}}},
        "/v1/nodes": {},
        "/v1/delivery/base/shop/v2": release_base(renamed.document),
    }
    reads = SimpleNamespace(get=decoding(responses.__getitem__))

    plan = make_plan(fetch_state(reads, "shop", RoleInfo(version="v2"), old), Wanted(release=old, rollback_to="v1"))

    (update,) = [found for found in plan.guarantees if found.topic is Topic.UPDATE and "db" in found.services]
    assert (update.effect, update.remedy) == (Effect.PAUSE, "")
    assert update.detail.startswith("a database")
