"""A project gives the release that 54c90977 made of it, so that upgrading the client restarts nothing.

`stored_releases/` has what that client published in these tests.
"""

import hashlib
import json
import os
import re
from pathlib import Path

import msgspec
import pytest
import yaml

from manor import cli
from manor.cli.projects import deploy
from manor.deploy.compose import encryption
from manor.deploy.compose.desktop_files import DESKTOP_FILES
from manor.deploy.deployment.assemble import compose_project, image_volumes, native_project
from manor.deploy.deployment.execute import upload
from manor.deploy.provision.clusters import Cluster, ClusterFile
from manor.http.client import Refused
from manor.image_delivery.releases import Releases, check_metadata
from manor.model.delivery_errors import NameTaken
from manor.model.protocol import PROTOCOL
from manor.vagga.image_store.location import find_store
from manor.verwalter.default_sandbox import DefaultSandbox

RECORDED = Path(__file__).with_name("stored_releases")
ORIGIN = re.compile(r"^origin:\n(  .*\n)*", re.MULTILINE)  # no part of the content, so it may gain fields
STOPS_ON_ERROR = "    stops_on_error: true\n"  # no part of the content either
LAYER_FIELDS = re.compile(r"^    (container_digest|container_inputs|layer_key): .*\n", re.MULTILINE)  # nor are these

COMPOSE = """
name: shop
services:
  web:
    image: web:1
    environment: {TOKEN: $TOKEN}
    extra_hosts: ["host:host-gateway"]
    ports: ["8080:8000"]
    volumes: [./uploads:/uploads, assets:/assets:ro]
    healthcheck: {test: [CMD, /app], interval: 5m}
    depends_on: [db]
    x-manor: {before-deploy: migrate, domains: [shop.example]}
  db:
    image: postgres:17
    environment: {PGDATA: /data/pg}
    volumes: [data:/data]
    deploy: {update_config: {order: start-first}}
  worker: {image: web:1, mem_reservation: 600m}
  nightly: {image: web:1, x-manor: {schedule: "1 2 * * *"}}
volumes:
  data: {x-manor: {backup: {schedule: "3 4 * * *", service: db, command: pg_dumpall}}}
  assets:
x-manor: {update: {watch: alert, max-wait: 0s}}
"""
WITH_ORPHANS = "name: shop\nservices: {web: {image: web:2, ports: ['8080:8000']}}"
NATIVE_RELEASE = """
project: the shop
origin: {country: fr}
owners: [ann, {name: bob, since: "08"}]
commands: {}
daemons:
  web: {config: /config/web.yaml, source: [ours], hostname: 7, patient: true, resources: {memory: 1024}}
  db: {config: /config/db.yaml, patient: true, architecture: ""}
role:
  daemons: {web: {instances: 2, variables: {VERSION: 3.10}}, db: }
"""
NATIVE_FILES = {
    "manor.yaml": "roles: {shop: {image: ./app, release: release.yaml, images: {db: ./app, tool: ./app}}}",
    "release.yaml": NATIVE_RELEASE,
    "app/config/web.yaml": "executable: /app\nexpose: [80/tcp]",
    "app/config/db.yaml": "executable: /app\nvolumes: {/data: !Volume {name: data}, /data/tmp: !Tmpfs {}}",
    "app/config/tool.yaml": "kind: Command\nexecutable: /app",
}
COMPOSE_FILES = {"compose.yaml": COMPOSE, ".env": "TOKEN=secret", "uploads/logo.png": "logo"}
PROJECTS = {  # -> its files, and the recorded release that runs before
    "compose": (COMPOSE_FILES, None),
    "orphans": ({"compose.yaml": WITH_ORPHANS}, "compose"),
    "native": (NATIVE_FILES, None),
}


class Node:
    """The API of one node, whose scheduler takes up each release at once."""

    has_schedule = True

    def __init__(self, directory):
        self.releases = Releases(directory)
        self.version = None

    def publish(self, version, text):
        self.releases.put("shop", version, text)
        self.version = version

    def get(self, path, into=object):
        route = path.partition("?")[0]
        role = {"version": self.version, "versions": [self.version], "declared_by": "release"}
        report = {"id": "1", "hostname": "node1", "at": 1, "machine": {"cpu_architecture": "amd64"}}
        report["protocol"] = PROTOCOL
        base = {"fingerprint_key": "00", "machine": "x86_64", "release": {}}
        responses = {
            "/v1/status": {"leader": {"hostname": "node1"}},
            "/v1/roles": {"shop": role} if self.version else {},
            "/v1/nodes": {"node1": {"report": report}},
            "/v1/placement": {"node1": {"reported": True, "labels": {}, "capacity": {"memory": 2**30}}},
            "/v1/releases/shop": {},
            "/v1/default-sandbox": DefaultSandbox(roles_from_releases=True, own_sandboxes=["shop"], public_key="age1"),
            "/v1/delivery/base/shop": base,
        }
        if self.has_schedule:
            responses["/v1/schedule"] = {"data": {}}
        if self.version:
            running = self.releases.metadata("shop", self.version)
            responses[f"/v1/delivery/base/shop/{self.version}"] = base | {"release": running}
        if route not in responses:
            raise Refused("not found", 404, {})
        return msgspec.convert(msgspec.to_builtins(responses[route]), into)

    def send(self, _method, path, body, into):
        route, _, query = path.partition("?")
        store = self.publish if query != "compare=1" else lambda *given: self.releases.holds("shop", *given)
        try:
            store(route.rpartition("/")[2], body)
        except NameTaken as error:
            raise Refused(str(error), 409, {}) from error
        return msgspec.convert({"nodes": {"node1": "ready"}}, into)


def write_files(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def build_without_vagga(_options, directory, _roles, _display, vagga_file=None, labels=None):
    """Give each service an image that is named after its build steps, so that a changed config shows too."""
    containers = yaml.load(vagga_file.read_text(), yaml.BaseLoader)["containers"] if vagga_file else {}
    for name, container in containers.items():
        base, *steps = container["setup"]
        if not isinstance(base, str):
            continue
        reference = containers[base]["setup"][0]["reference"]
        program = "postgres" if "postgres" in reference else "app"
        files = {program: "", "assets/app.css": "css"}
        for step in steps:
            if "source" in step:
                files[f"{step['path'][1:]}/logo.png"] = "logo"
                # A real image is named after its files, and these rules match none of this project's.
                step["rules"] = [rule for rule in step["rules"] if rule.removeprefix("!/**/") not in DESKTOP_FILES]
            for path in (key for key in step if key.startswith("/config/")):
                without_extends = step[path].partition("\n")[2]
                files[path[1:]] = f"{without_extends}executable: /{program}\n"
        if name == "shop-web":
            files["config/service.yaml"] += "readiness: {exec: [/app], timing: docker, interval: 300}\n"
        image = find_store(directory) / ".roots" / f"{name}.{digest(json.dumps([reference, steps]))[:8]}"
        pulled = {"reference": reference, "architecture": "amd64"}
        pulled |= dict.fromkeys(("id", "digest"), f"sha256:{digest(reference)}")
        index = "".join(f"f 644 0:0 1 0 {digest(text)} - {path}\n" for path, text in files.items())
        id_maps = dict.fromkeys(("uid_map", "gid_map"), "0 0 1\n")
        write_files(image, {"files": index, "pulled.json": json.dumps([pulled]), **id_maps})
        write_files(image / "root", files)
        (image / "root" / program).chmod(0o755)
        (find_store(directory) / name).unlink(missing_ok=True)
        (find_store(directory) / name).symlink_to(image / "root")


def digest(text):
    return hashlib.sha256(text.encode()).hexdigest()


@pytest.fixture
def node(tmp_path, monkeypatch):
    node = Node(tmp_path / "runtime")
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("CI", "true")
    monkeypatch.setattr(os, "uname", lambda: os.uname_result(["Linux", "here", "", "", "x86_64"]))
    monkeypatch.setattr(Cluster, "any_agent", lambda _: node)
    monkeypatch.setattr(deploy, "choose_cluster", lambda _: Cluster("live", tmp_path, ClusterFile()))
    monkeypatch.setattr(compose_project, "needs_node", lambda *_: False)
    monkeypatch.setattr(compose_project, "build_role_images", build_without_vagga)
    monkeypatch.setattr(native_project, "build_role_images", build_without_vagga)
    monkeypatch.setattr(image_volumes, "_inspect", lambda *_: [])
    monkeypatch.setattr(encryption, "encrypt_secret", lambda *_: "ciphertext")
    monkeypatch.setattr(upload, "deliver", lambda *_, **__: None)
    return node


# The digests of the guarantees that manor's rules have changed since, so that the next deployment lists them.
CHANGED_GUARANTEES = {"orphans": "607d1be7e8073f82"}


def recorded(name):
    return (RECORDED / f"{name}.yaml").read_bytes()


def deploy_as_v2(name):
    write_files(Path(), PROJECTS[name][0])
    assert cli.main(["deploy", "--no-follow", "--version", "v2"]) == 0


@pytest.mark.parametrize("name", PROJECTS)
def test_a_project_gives_the_recorded_release(node, name):
    if earlier := PROJECTS[name][1]:
        node.publish("v1", recorded(earlier))
    else:
        node.has_schedule = False  # as right after its setup
    deploy_as_v2(name)
    published = LAYER_FIELDS.sub("", node.releases.text("shop", "v2").decode())
    assert published.count(STOPS_ON_ERROR) == (2 if name == "compose" else 0)
    assert ORIGIN.sub("", published).replace(STOPS_ON_ERROR, "") == ORIGIN.sub("", recorded(name).decode())
    origin = check_metadata(recorded(name), name)["origin"]
    expected = {key: origin[key] for key in origin.keys() - {"deployer", "deployed_at"}}
    if name in CHANGED_GUARANTEES:
        expected["guarantees"] = CHANGED_GUARANTEES[name]
    published_origin = node.releases.metadata("shop", "v2")["origin"]
    assert {key: published_origin.get(key) for key in expected} == expected


@pytest.mark.parametrize("name", PROJECTS)
def test_an_unchanged_project_is_not_deployed_again(node, name, capsys):
    node.publish("v1", recorded(name))
    deploy_as_v2(name)
    assert node.version == "v1"
    assert "nothing has changed" in capsys.readouterr().out


def test_a_service_keeps_the_layers_of_a_stored_release_when_its_neighbor_changes(node):
    node.publish("v1", recorded("compose"))
    write_files(Path(), COMPOSE_FILES | {"compose.yaml": COMPOSE.replace("/data/pg", "/data/pg, A: b")})
    assert cli.main(["deploy", "--no-follow", "--yes", "--version", "v2"]) == 0
    daemons = node.releases.metadata("shop", "v2")["daemons"]
    assert {name for name, daemon in daemons.items() if "layer_key" in daemon} == {"db"}
