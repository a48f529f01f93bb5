"""The release that `manor run` makes for a project that is not deployed."""

import yaml

from manor.deploy.compose.orphans import find_orphans
from manor.deploy.deployment.runs.dependencies import Dependency, needed_services
from manor.deploy.deployment.runs.setup_release import restrict_release
from manor.model.declaration import PerNode
from manor.model.release import ReleaseSpec
from manor.model.rules.releases import declared_role
from tests.deploy.compose.test_compiler import Compiled, directory  # noqa: F401

# ruff: noqa: F811

COMPOSE = """
services:
  web:
    image: x
    ports: ["8000:80"]
    volumes: [files:/files]
    depends_on: {db: {condition: service_started}, seed: {condition: service_completed_successfully}}
    x-manor: {before-deploy: migrate, autoscale: 2-4, domains: [example.com]}
  agent: {image: x, deploy: {mode: global}}
  db: {image: x, scale: 2, x-manor: {before-deploy: upgrade}}
  seed: {image: x}
  nightly: {image: x, environment: {TZ: Asia/Tokyo}, x-manor: {schedule: "1 2 * * *"}}
volumes:
  files: {x-manor: {backup: {schedule: "1 2 * * *"}}}
"""


def test_only_dependencies_and_their_jobs_run(directory):
    release = yaml.load(Compiled(directory, COMPOSE).files["release.yaml"], yaml.BaseLoader)
    assert release["daemons"]["web"]["after_started"] == ["db"]
    release = restrict_release(ReleaseSpec.read(release), {"db", "seed"}).document
    role = declared_role(release["role"], release["daemons"], release["commands"])
    counts = {name: daemon.instances for name, daemon in role.daemons.items()}
    assert counts == {"web": 0, "agent": PerNode(per_node=0), "db": 2}
    assert {step.run for step in role.steps} == {"db-before-deploy", "seed"}
    assert not (role.backups or role.commands["nightly"].schedule or role.daemons["web"].domains)
    assert find_orphans(ReleaseSpec(), ReleaseSpec.read(release)) == {"db": "daemons"}


def test_an_optional_dependency_starts_only_in_an_active_profile():
    graph = {"web": [Dependency("api")], "api": [Dependency("mail", is_required=False, profiles=("full",))]}
    assert needed_services(graph, "web", []) == ["api"]
    assert needed_services(graph, "web", ["full"]) == ["api", "mail"]
