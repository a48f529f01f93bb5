"""Settings that ask for two servers on one database are caught before the release is delivered."""

import pytest

from manor.deploy.compose.parser.loader import Selection, load_project
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.deployment.assemble.databases import check_dumps, find_start_first_databases
from manor.deploy.deployment.release import DeployFailed
from manor.model.volumes.stores import Store
from tests.deploy.compose.unbuilt_release import release_with, with_databases
from tests.model.volumes.test_hazards import hazards_between
from tests.model.volumes.test_hazards import release as with_mounts

COMPOSE = "services:\n  db: {image: x, environment: {PGDATA: /data/pg}}\n  web: {image: x}\n"


def build(directory, declared, text=COMPOSE, has_scripts=False, **fields):
    (directory / "compose.yaml").write_text(text)
    project = load_project(directory, {}, Selection(name="shop"), Diagnostics())
    image = directory / "image"
    (image / "config").mkdir(parents=True, exist_ok=True)
    for name, program in (("db", "postgres"), ("web", "gunicorn")):
        (image / name).write_text(f"#!/bin/sh\nexec {program}\n")
        executable = name if has_scripts else program
        config = f"executable: /{executable}\nvolumes: {{/data: !Volume {{name: {name}-data}}}}"
        (image / f"config/{name}.yaml").write_text(config)
    daemons = {name: {"image": "i", "config": f"/config/{name}.yaml", **fields} for name in declared}
    return project, release_with({"daemons": daemons, "role": {"daemons": declared}}, image)


def review(directory, declared, **options):
    found = find_start_first_databases(*build(directory, declared, **options))
    return {name: str(finding) for name, finding in found.items()}


@pytest.mark.parametrize(("new", "is_hazard"), [("/data/pg15", True), ("/elsewhere", True), ("/data/./pg/", False)])
def test_another_data_directory_is_a_hazard(tmp_path, new, is_hazard):
    def metadata(directory):
        text = COMPOSE.replace("/data/pg", directory)
        mounts = {"named_volumes": ["a"], "volume_mounts": {"/data": {"volume": "a"}}}
        return with_databases(*build(tmp_path, {"db": {}}, text, has_scripts=True, **mounts)).document

    found = [hazard.consequence for hazard in hazards_between(metadata("/data/pg"), metadata(new), {"a"})]
    expected = f"`db` would load its database from {new} instead of `pg` in the volume `a`, which has its current data"
    assert found == [expected] * is_hazard


@pytest.mark.parametrize(
    ("log", "is_mistaken"), [("appendonlydir/appendonly.aof", True), ("", False), ("other", False)]
)
@pytest.mark.parametrize(
    ("mount", "store"),
    [
        ({"volume": "a"}, {"volume": "a", "mounted": "/volumes/shop/a"}),
        ({"volume": "a", "subpath": "redis"}, {"volume": "a", "mounted": "/volumes/shop/a/redis"}),
        ({"volume": "/", "subpath": "srv/redis"}, {"volume": "/data", "mounted": "/srv/redis"}),
    ],
)
def test_a_setting_that_the_running_server_has_already_is_no_hazard(mount, store, log, is_mistaken):
    def metadata(loaded):
        mounts = {"/data": {**mount, "databases": [loaded]}}
        return {"daemons": {"db": {"named_volumes": ["a"], "volume_mounts": mounts}}}

    (hazard,) = hazards_between(metadata("/data/dump.rdb"), metadata("/data/appendonlydir"), {"a"})
    assert hazard.is_mistaken((), {"db": [Store(engine="Redis or Valkey", log=log, **store)]}) == is_mistaken
    assert not hazard.is_mistaken((), {})


@pytest.mark.parametrize(
    ("arguments", "settings", "loaded"),
    [
        ("", "", ["/data/dump.rdb"]),
        ("--appendonly, 'yes'", "", ["/data/appendonlydir"]),
        ("/etc/redis.conf", '# dir /no\r\ndir "/data/a b"\r\n DBFILENAME x.rdb', ["/data/a b/x.rdb"]),
        ("/etc/redis.conf, --dir, new", "#\n" * 60_000 + "appendonly yes\ndir old", ["/data/new/appendonlydir"]),
        ("/etc/redis.conf", "include /etc/more.conf", None),
        ("/run/secrets/redis.conf", "", None),
    ],
    ids=["default", "option", "file", "both", "include", "unreadable"],
)
def test_a_release_records_the_file_that_redis_loads(tmp_path, arguments, settings, loaded):
    project, release = build(tmp_path, {"db": {}}, volume_mounts={"/data": {"volume": "a"}})
    (tmp_path / "image/mounted").write_text(settings)
    (tmp_path / "image/config/db.yaml").write_text(
        f"executable: /bin/redis-server\narguments: [{arguments}]\nworkdir: /data\n"
        "volumes: {/data: !Volume {name: a}, /etc/redis.conf: !ImagePath /mounted}"
    )
    mount = with_databases(project, release).document["daemons"]["db"]["volume_mounts"]["/data"]
    assert mount.get("databases") == loaded


@pytest.mark.parametrize(("subpath", "warnings"), [("uploads", 1), ("db", 0)])
def test_a_dump_of_a_part_of_a_volume_is_announced(subpath, warnings):
    document = with_mounts(db="all/db:/data", web=f"all/{subpath}:/files")
    release = release_with(document | {"role": {"backups": {"all": {"command": ["pg_dumpall"]}}}})
    assert len(list(check_dumps(release))) == warnings


def test_only_the_database_loses_start_first(tmp_path):
    declared = {"db": {"update-order": "start-first"}, "web": {"update-order": "start-first", "instances": "3"}}
    ((name, warning),) = review(tmp_path, declared).items()
    assert "compose.yaml:2:3: `db` stops before its successor starts" in warning
    assert name == "db"


@pytest.mark.parametrize("instances", ["2", {"autoscale": {"min": "1", "max": "3"}}])
def test_replicas_of_a_database_are_refused(tmp_path, instances):
    with pytest.raises(DeployFailed, match="2:3: `db` runs a database server on the volume `db-data`"):
        review(tmp_path, {"db": {"instances": instances}})


def test_nothing_is_refused_for_what_a_script_might_start(tmp_path):
    declared = {"db": {"instances": "2", "update-order": "start-first"}}
    assert review(tmp_path, declared, has_scripts=True) == {}


@pytest.mark.parametrize("instances", ["1", {"per-node": "1"}])
def test_one_database_on_a_node_is_left_alone(tmp_path, instances):
    declared = {"db": {"instances": instances}}
    assert review(tmp_path, declared) == {}


def test_an_image_on_a_node_is_read_there_in_a_few_requests(tmp_path):
    project, release = build(tmp_path, {"db": {}}, volume_mounts={"/data": {"volume": "a"}})
    (tmp_path / "image/config/db.yaml").write_text(
        "executable: /docker-entrypoint.sh\narguments: [/etc/redis.conf]\nworkdir: /data\n"
        "volumes: {/data: !Volume {name: a}, /etc/redis.conf: !ImagePath /mounted}"
    )
    on_node = {"/usr/bin/redis-server": b"\x7fELF", "/mounted": b"appendonly yes"}
    requests = []

    def read_files(_root, paths):
        requests.append(set(paths))
        return {path: on_node[path] for path in paths if path in on_node}

    mount = with_databases(project, release, read_files).document["daemons"]["db"]["volume_mounts"]["/data"]
    assert (mount["databases"], len(requests)) == (["/data/appendonlydir"], 2)


@pytest.mark.parametrize(("instances", "errors"), [({"per-node": "1"}, 1), ("1", 0)])
def test_stored_backups_of_a_volume_on_every_node_are_refused(instances, errors):
    role = {"daemons": {"db": {"instances": instances}}, "backups": {"all": {"schedule": "17 2 * * *"}}}
    release = release_with(with_mounts(db="all:/data") | {"role": role})
    assert sum(finding.is_failure for finding in check_dumps(release)) == errors
