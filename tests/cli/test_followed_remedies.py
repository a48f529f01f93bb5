"""The refusals of `manor env`, `ci`, `config`, `deploy` and `rollback` end once their remedy is run as printed."""

import io
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from manor.cli.access import ci
from manor.deployment.assemble import compose_project
from manor.deployment.release import DeployFailed
from manor.lithos.formats.default_sandbox import DefaultSandbox
from manor.model.reports import CONTAINER_FORMAT
from manor.model.stored_env import ClusterEnv, EnvEdit, ProjectEnv, merge_envs, revise_entries
from manor.provision.ci_logins import CiLogin
from manor.provision.record import parse_tokens
from tests.client.troubled_cluster import TroubledCluster

BUILDS = "the build has started"
COMPOSE = """
name: shop
x-manor: {env: cluster}
services: {web: {build: ., env_file: web.env, secrets: [key]}}
secrets: {key: {file: key.txt}}
"""
PROJECTS = ("shop", "staging")


class Shop(TroubledCluster):
    """A checkout with private files, and a cluster that stores variables. A deployment ends where it would build."""

    def __init__(self, directory, monkeypatch, capsys):
        self.env = ClusterEnv()
        super().__init__(directory, monkeypatch, capsys)
        self.monkeypatch = monkeypatch
        monkeypatch.delenv("COMPOSE_PROJECT_NAME")
        monkeypatch.setattr(compose_project, "needs_node", lambda *_: False)
        monkeypatch.setattr(compose_project, "build_role_images", self._build)
        monkeypatch.setattr("manor.compose.encryption.encrypt_secret", lambda *_: "ciphertext")
        for name in PROJECTS:
            self.posts[f"/v1/projects/{name}/env/edit"] = lambda edit, name=name: self._edit(name, edit)
        Path("compose.yaml").write_text(COMPOSE)
        Path("Dockerfile").write_text("FROM scratch\n")
        subprocess.run("git init -q && git add compose.yaml Dockerfile", shell=True, check=True)
        for name in (".env", "web.env", "key.txt", "other.env"):
            Path(name).write_text(f"FROM={name}\n")

    def _build(self, *_):
        raise DeployFailed(BUILDS)

    def _edit(self, name, document):
        change = revise_entries(self.stored(name), msgspec.convert(document, EnvEdit).entries, "ann", self.play.now)
        self.env = merge_envs(self.env, ClusterEnv(projects={name: change}))
        return self.stored(name)

    def stored(self, name):
        return self.env.projects.get(name, ProjectEnv())

    def _report(self, document):
        for node in document["nodes"].values():
            node["report"]["container_format"] = CONTAINER_FORMAT
        super()._report(document)

    def routes(self, node):
        routes = super().routes(node)
        routes["/v1/default-sandbox"] = lambda: DefaultSandbox(roles_from_releases=True, public_key="age1")
        for name in PROJECTS:
            routes[f"/v1/projects/{name}/env"] = lambda name=name: self.stored(name)
            routes[f"/v1/delivery/base/{name}"] = lambda: {"release": {}, "fingerprint_key": "00", "machine": "x86_64"}
        return routes

    def manor(self, words):
        self.monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"typed\n")))
        return super().manor(words)

    def printed(self, pattern):
        match = re.search(pattern, self.output)
        assert match, self.output
        return match[1]


@pytest.fixture
def shop(tmp_path, monkeypatch, capsys):
    return Shop(tmp_path, monkeypatch, capsys)


@pytest.mark.parametrize(("option", "other"), [("", "staging"), ("-p staging", "shop")])
@pytest.mark.parametrize(
    ("before", "refused", "remedy", "then", "effect"),
    [
        ("", "env set A --in web.env", "store it with `manor (.*?)`", "env set A --in web.env", "A is added"),
        ("", "deploy", "this directory's with `manor (.*?)`", "deploy", BUILDS),
        ("", "deploy --env-file other.env", "storing it with `manor (.*?)`", "env get FROM", "other.env"),
        ("", "deploy --env-file other.env", "storing it with `manor (.*?)`", "deploy", BUILDS),
        ("env push .env key.txt --yes", "deploy", r"\(see `manor (.*?)`", "deploy", BUILDS),
        ("env push --yes", "env set A --in key.txt", "replace it with `manor (.*?)`", "env list", "key.txt"),
    ],
)
def test_a_command_for_stored_variables_acts_on_the_same_project(
    shop, option, other, before, refused, remedy, then, effect
):
    assert not before or shop.manor(f"{before} {option}") == 0, shop.output
    assert shop.manor(f"{refused} {option}") != 0
    command = shop.printed(remedy)
    if shop.manor(command) != 0:
        assert shop.manor(f"{command} {shop.printed('add (--yes)')}") == 0, shop.output
    assert shop.stored(option[3:] or "shop").live and not shop.stored(other).live
    shop.manor(f"{then} {option}")
    assert effect in shop.output


@pytest.mark.parametrize("refused", ["env get A", "env unset A"])
def test_the_suggested_list_is_that_of_the_same_project(shop, refused):
    assert shop.manor("env set OWN -p staging") == 0
    assert shop.manor(f"{refused} -p staging") != 0
    assert shop.manor(shop.printed("see `manor (.*?)`")) == 0 and "OWN" in shop.output


def test_the_remedy_for_one_file_leaves_the_other_stored_files_alone(shop):
    assert shop.manor("env set FROM") == 0
    assert shop.manor("env set A --in web.env") != 0
    assert shop.manor(f"{shop.printed('with `manor (.*?)`')} --yes") == 0, shop.output
    assert (shop.manor("env get FROM"), shop.output) == (0, "typed")


@pytest.mark.parametrize(
    ("refused", "then", "effect"),
    [("env pull", "env pull", ".env: unchanged"), ("env remove web.env", "env history", "removed")],
)
def test_the_option_that_confirms(shop, refused, then, effect):
    assert shop.manor("env push --yes") == shop.manor("env set FROM") == 0
    assert shop.manor(refused) != 0
    assert shop.manor(f"{refused} {shop.printed('add (--yes)')}") == 0, shop.output
    assert shop.manor(then) == 0 and effect in shop.output


@pytest.mark.parametrize(
    ("refused", "value", "effect"),
    [("config", "stack.yaml", "web.env"), ("env push --yes", "stack.yaml", "stored"), ("env set A", "shop", "stored")],
)
def test_the_option_that_replaces_compose_yaml(shop, refused, value, effect):
    Path("compose.yaml").rename("stack.yaml")
    assert shop.manor(refused) != 0
    assert shop.manor(f"{refused} {shop.printed('with `?(-[fp])')} {value}") == 0, shop.output
    assert effect in shop.output


def test_a_suggested_command_keeps_the_cluster_and_the_compose_file(shop):
    Path("compose.yaml").rename("stack.yaml")
    refused = "deploy -f stack.yaml --cluster default"
    assert shop.manor(refused) != 0
    command = shop.printed("this directory's with `manor (.*?)`")
    assert command.endswith(" --cluster default")
    assert shop.manor(f"{command} --yes") == 0, shop.output
    shop.manor(refused)
    assert BUILDS in shop.output


@pytest.mark.parametrize(
    "keys",
    [
        "profiles: [more], build: .",
        "depends_on: [base], build: .",
        "build: {context: ., additional_contexts: {base: 'service:base'}}",
    ],
)
def test_the_option_that_enables_a_service(shop, keys):
    Path("compose.yaml").write_text(f"name: shop\nservices: {{web: {{{keys}}}, base: {{build: ., profiles: [more]}}}}")
    assert shop.manor("deploy") != 0
    shop.manor(f"deploy {shop.printed('`(--profile)`')} more")
    assert BUILDS in shop.output


@pytest.mark.parametrize("name", ["'!'", "a" * 70])
def test_the_key_that_names_the_project(shop, name):
    Path("compose.yaml").write_text(f"name: {name}\nservices: {{web: {{build: .}}}}")
    assert shop.manor("config -q") != 0
    Path("compose.yaml").write_text(f"{shop.printed('; set `(.*?)`')}: shop\nservices: {{web: {{build: .}}}}")
    assert shop.manor("config") == 0 and "name: shop" in shop.output


def test_an_empty_file_gets_its_services(shop):
    Path("compose.yaml").write_text("")
    assert shop.manor("deploy -p shop") != 0
    Path("compose.yaml").write_text(f"{shop.printed('add `(.*?)`')} {{web: {{build: .}}}}")
    shop.manor("deploy -p shop")
    assert BUILDS in shop.output


def test_a_deployment_without_a_project_goes_on_after_init(shop):
    Path("compose.yaml").unlink()
    Path("Dockerfile").write_text('FROM scratch\nEXPOSE 80\nCMD ["/app"]\n')
    assert shop.manor("deploy -p shop") != 0
    assert shop.manor(shop.printed("run `manor (.*?)`")) == 0, shop.output
    shop.manor("deploy -p shop")
    assert BUILDS in shop.output


def test_a_ci_name_is_free_after_its_revocation(shop, monkeypatch):
    tokens = []
    administration = SimpleNamespace(
        list_tokens=lambda *_: [SimpleNamespace(name=name) for name in tokens],
        add_token=lambda _cluster, entry, _warn: tokens.extend(
            token.name for token in parse_tokens(entry.encode(), "")
        ),
        revoke_token=lambda _cluster, name, _warn: tokens.remove(name),
    )
    login = CiLogin(destination="ci@n1", private_key=b"key", host_key="key", ssh_options=[])
    monkeypatch.setattr(ci, "administration", administration)
    monkeypatch.setattr(ci, "create_login", lambda *_: login)
    monkeypatch.setattr(ci, "remove_login", lambda *_: [])
    monkeypatch.setattr(ci, "refresh_members", lambda *_: None)
    assert (shop.manor("ci create ci"), shop.manor("ci create ci")) == (0, 1)
    assert shop.manor(shop.printed("run `manor (.*?)`")) == 0, shop.output
    assert shop.manor("ci create ci") == 0 and tokens == ["ci"]


def test_a_rollback_during_an_update_goes_on_once_that_is_undone(shop):
    Path("compose.yaml").unlink()
    for option in ("", "", "--no-follow"):
        shop.start_s = 500 if option else 2
        shop.build()
        assert shop.manor(f"deploy --no-build {option}") == 0, shop.output
        shop.advance(30)
    shop.start_s = 2
    refused = f"rollback {min(shop.play.runtime['shop'])}"
    assert shop.manor(refused) == 1
    assert shop.manor(shop.printed("undo it with `manor (.*?)`")) == 0, shop.output
    assert shop.manor(refused) == 0, shop.output
    assert shop.images() == {"image1"}
