"""Settings that ask for two servers on one database are caught before the release is delivered."""

import pytest

from manor.compose.parser.loader import Selection, load_project
from manor.compose.parser.model import Diagnostics
from manor.deployment.databases import review_databases
from manor.deployment.manifest import ProjectRole
from manor.deployment.release import DeployFailed, Release

COMPOSE = "services:\n  db: {image: x, environment: {PGDATA: /data/pg}}\n  web: {image: x}\n"


def review(directory, declared):
    (directory / "compose.yaml").write_text(COMPOSE)
    project = load_project(directory, {}, Selection(name="shop"), Diagnostics())
    image = directory / "image"
    (image / "config").mkdir(parents=True)
    for name, program in (("db", "postgres"), ("web", "gunicorn")):
        (image / name).write_text(f"#!/bin/sh\nexec {program}\n")
        config = f"executable: /{name}\nvolumes: {{/data: !Volume {{name: {name}-data}}}}"
        (image / f"config/{name}.yaml").write_text(config)
    daemons = {name: {"image": "i", "config": f"/config/{name}.yaml"} for name in declared}
    release = Release("shop", ProjectRole(image="i"), image, "i", {"daemons": daemons, "role": {"daemons": declared}})
    return list(review_databases(project, release))


def test_only_the_database_loses_start_first(tmp_path):
    declared = {"db": {"update-order": "start-first"}, "web": {"update-order": "start-first", "instances": "3"}}
    (warning,) = review(tmp_path, declared)
    assert "compose.yaml:2:3: warning: `db` stops before its successor starts" in warning
    assert declared == {"db": {}, "web": {"update-order": "start-first", "instances": "3"}}


@pytest.mark.parametrize("instances", ["2", {"autoscale": {"min": "1", "max": "3"}}])
def test_replicas_of_a_database_are_refused(tmp_path, instances):
    with pytest.raises(DeployFailed, match="2:3: `db` runs a database server on the volume `db-data`"):
        review(tmp_path, {"db": {"instances": instances}})


@pytest.mark.parametrize("instances", ["1", {"per-node": "1"}])
def test_one_database_on_a_node_is_left_alone(tmp_path, instances):
    assert review(tmp_path, {"db": {"instances": instances}}) == []
