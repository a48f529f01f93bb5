"""The refusals of `manor env`, `ci`, `config`, `deploy` and `rollback` end once their remedy is run as printed."""

import io
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pyrage
import pytest
import yaml

from manor.deploy.deployment.assemble import build_images, compose_project, node_build
from manor.deploy.deployment.release import DeployFailed
from manor.deploy.provision.sandboxes import widen
from manor.host.lithos_files.default_sandbox import DefaultSandbox
from manor.image_delivery import build_protocol
from manor.lithos.process_config import DEFAULT_SANDBOX_TEXT
from manor.model.protocol import PROTOCOL
from manor.model.reports import CONTAINER_FORMAT
from manor.model.stored_env import ClusterEnv, EnvEdit, ProjectEnv, merge_envs, revise_entries
from manor.vagga import builder_choice
from tests.deploy.client.responses import release_base
from tests.deploy.client.troubled_cluster import LEADER, WORKER, TroubledCluster
from tests.deploy.client.troubled_nodes import VOLUME, add_backups, add_volume, pin_of_volume
from tests.verwalter.scheduler.simulated_cluster import edit_input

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
        monkeypatch.setattr("manor.deploy.compose.encryption.encrypt_secret", lambda *_: "ciphertext")
        for name in PROJECTS:
            self.posts[f"/v1/projects/{name}/env/edit"] = lambda edit, name=name: self._edit(name, edit)
        Path("compose.yaml").write_text(COMPOSE)
        Path("Dockerfile").write_text("FROM scratch\n")
        Path(".gitignore").write_text("*.env\nkey.txt\n")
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
    assert shop.manor("deploy -p shop") != 0
    lines = Path("compose.yaml").read_text().splitlines(keepends=True)
    del lines[int(shop.printed(r"compose.yaml:(\d+):.* and delete it")) - 1]
    Path("compose.yaml").write_text("".join(lines))
    shop.manor("deploy -p shop")
    assert BUILDS in shop.output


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


class Site(Shop):
    """A cluster whose nodes build, and which `manor setup` upgrades. A build ends once a node is asked for it."""

    def __init__(self, directory, monkeypatch, capsys):
        self.accepts_projects = True
        self.has_built = False
        self.sandbox = None  # the text of the one that applies to every project
        super().__init__(directory, monkeypatch, capsys)
        monkeypatch.delenv("MANOR_BUILDER", raising=False)
        monkeypatch.setattr("manor.cli.nodes.setup.setup", self._setup)
        monkeypatch.setattr(compose_project, "needs_node", build_images.needs_node)
        monkeypatch.setattr(compose_project, "find_image_volumes", lambda *_, **__: defaultdict(list))
        monkeypatch.setattr(node_build.NodeBuild, "_exchange", self._build_on_node)
        self.posts |= {"/v1/builds/shop": lambda _: {"id": "1"}, "/v1/builds/shop/1/close": dict}
        self.write("web: {build: .}")

    def write(self, services, top=""):
        Path("compose.yaml").write_text(f"name: shop\nservices: {{{services}}}\n{top}")

    def run_release(self, version, name="web", **daemon):
        release = {"daemons": {name: {"image": f"{name}.{version}", **daemon}}, "role": {}}
        self.play.runtime.setdefault("shop", {})[version] = release
        self.advance(60)

    def _setup(self, _cluster, options, _display):
        self.protocols = dict.fromkeys(self.protocols, PROTOCOL)
        self.accepts_projects |= bool(options.default_sandbox)
        self._round()
        return 0

    def _build_on_node(self, message):
        if isinstance(message, build_protocol.Build):
            self.has_built = True
            self._build()
        key = str(pyrage.x25519.Identity.generate().to_public())
        return build_protocol.Reply(public_key=key)

    def routes(self, node):
        host = build_protocol.BuildHost(build_protocol.VERSION, True, "x86_64", has_tools=True, last_used=0)
        sandbox = DefaultSandbox(roles_from_releases=self.accepts_projects, public_key="age1", config=self.sandbox)
        routes = super().routes(node) | {"/v1/builds/shop": lambda: host, "/v1/default-sandbox": lambda: sandbox}
        for version, release in self.play.runtime.get("store", {}).items():
            routes[f"/v1/delivery/base/store/{version}"] = lambda release=release: release_base(release)
        return routes


@pytest.fixture
def site(tmp_path, monkeypatch, capsys):
    return Site(tmp_path, monkeypatch, capsys)


ON_NODE = "deploy --builder node"
WITH_DATA = "web: {build: ., volumes: ['data:/data']}"


OLDER_NODE = {"protocols": {"n1": PROTOCOL, "n2": PROTOCOL, "n3": PROTOCOL - 1}}


@pytest.mark.parametrize(
    ("nodes", "prepare", "refused", "cause", "effect"),
    [
        (OLDER_NODE, None, ON_NODE, "is older than on this computer", BUILDS),
        (OLDER_NODE, None, "env set A", "is older than on this computer", "A is added"),
        ({"accepts_projects": False}, None, ON_NODE, "does not accept Compose projects", BUILDS),
        ({"accepts_projects": False}, Site.build, "deploy --no-build", "only what its roles.yaml declares", "app"),
    ],
)
def test_a_refusal_ends_after_the_printed_setup(site, nodes, prepare, refused, cause, effect):
    if prepare:
        prepare(site)
    vars(site).update(nodes)
    site.advance(60)
    assert site.manor(refused) != 0
    assert site.manor(site.printed(f"{cause}.*`manor (setup.*?)`")) == 0, site.output
    assert site.manor(refused) == int(effect == BUILDS) and effect in site.output, site.output


def test_invalid_digests_are_replaced(site):
    site.run_release("v1", image_digests=[{"reference": 1}])
    assert site.manor(ON_NODE) != 0
    site.manor(f"{ON_NODE} {site.printed('has invalid .*; deploy with (--.*)')}")
    assert site.has_built, site.output


@pytest.mark.parametrize(
    ("platform", "refused", "remedy"),
    [
        ("linux", f"{ON_NODE} --no-build", "(--no-build) needs images on this computer; leave it out"),
        ("darwin", "deploy --no-build", "(--no-build) needs images on this computer; leave it out"),
        ("darwin", "deploy --builder docker", "`(.*)` works only on Linux; leave it out"),
    ],
)
def test_a_node_builds_once_an_option_is_left_out(site, monkeypatch, platform, refused, remedy):
    for module in (compose_project, build_images, builder_choice):
        monkeypatch.setattr(module, "sys", SimpleNamespace(platform=platform))
    assert site.manor(refused) != 0
    site.manor(refused.replace(site.printed(remedy), ""))
    assert site.has_built, site.output


@pytest.mark.parametrize("remedy", ["use `(.*?)`", "or `(.*?)`"])
def test_roles_are_built_with_the_printed_builder(shop, monkeypatch, remedy):
    commands = []
    monkeypatch.setattr(build_images, "build_containers", lambda *arguments: commands.append(arguments[3]))
    shop.build()
    assert shop.manor(ON_NODE) != 0
    option = shop.printed(f"cannot be built on a node.*{remedy}")
    assert shop.manor(f"deploy {option}") == 0, shop.output
    assert [command[-1] for command in commands] == [option.replace(" ", "=")]


@pytest.mark.parametrize("option", ["-p staging", "--profile more", "--env-file other.env", "--remove-orphans"])
def test_a_compose_file_beside_roles_is_named(shop, option):
    Path("compose.yaml").write_text("name: shop\nservices: {web: {build: .}}")
    shop.build()
    assert shop.manor(f"deploy {option}") != 0
    shop.manor(f"deploy {option} {shop.printed('name one with (-.*)')} compose.yaml")
    assert BUILDS in shop.output


def test_one_of_several_roles_is_chosen(shop):
    Path("compose.yaml").unlink()
    Path("manor.yaml").write_text("roles: {shop: {image: a}, staging: {image: b}}")
    assert shop.manor("env set A") != 0
    assert shop.manor(f"env set A {shop.printed('choose one with (-.):')} {shop.printed(': shop, (.*)')}") == 0
    assert shop.stored("staging").live and not shop.stored("shop").live


def test_a_variable_is_stored_where_there_is_no_file_to_push(shop):
    Path("compose.yaml").write_text("name: shop\nservices: {web: {build: .}}")
    Path(".env").unlink()
    assert shop.manor("env push -p staging") != 0
    assert shop.manor(shop.printed("one variable with `manor (.*?)`")) == 0, shop.output
    assert (shop.manor("env get NAME -p staging"), shop.output) == (0, "typed")


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize(
    "keys",
    [
        "command: '${WORD:?}'",
        "x-manor: {routes: [{domain: a.test, port: 80, basic-auth: {ann: '${WORD}'}}]}",
    ],
)
def test_a_variable_gets_its_value_where_the_refusal_says(site, keys, is_stored):
    site.write(f"web: {{build: ., {keys}}}", "x-manor: {env: cluster}" * is_stored)
    assert not is_stored or site.manor("env push --yes") == 0
    assert site.manor(ON_NODE) != 0
    if is_stored:
        command = site.printed("(?:required variable|a password is).* with `manor (.*?)`")
        assert site.manor(command.replace("NAME", "WORD")) == 0, site.output
    else:
        Path(site.printed(r"(?:required variable|a password is).* in (\.env)")).write_text("WORD=typed\n")
    site.manor(ON_NODE)
    assert site.has_built, site.output


def test_a_missing_vagga_file_is_created(shop):
    Path("compose.yaml").write_text("name: shop\nservices: {web: {image: 'vagga:app'}}")
    Path("Dockerfile").unlink()
    Path("requirements.txt").write_text("flask\n")
    Path("app.py").write_text("import flask\napp = flask.Flask(__name__)\n")
    assert shop.manor("config -q") != 0
    program, *words = shop.printed("run `(.*?)`").split()
    subprocess.run([Path(sys.executable).with_name(program), *words], check=True)
    (container,) = yaml.load(Path("vagga.yaml").read_text(), yaml.BaseLoader)["containers"]
    image = shop.printed("its container's name after `(.*)`") + container
    Path("compose.yaml").write_text(f"name: shop\nservices: {{web: {{image: '{image}'}}}}")
    shop.manor("deploy")
    assert BUILDS in shop.output


@pytest.mark.parametrize("starts_verwalter", [True, False])
def test_a_deployment_goes_on_after_a_stopped_verwalter(shop, starts_verwalter):
    shop.build()
    assert shop.manor("deploy --no-build") == 0
    shop.stop_verwalter(WORKER)
    shop.build()
    assert shop.manor("deploy --no-build") == 1
    option = "" if starts_verwalter else shop.printed(r"this command; (--\S+)")
    if starts_verwalter:
        shop.unmanaged.remove(shop.printed(r"run `systemctl start verwalter` on (\w+)"))
    assert shop.manor(f"deploy --no-build {option}") == 0, shop.output
    shop.heal()
    shop.advance(600)
    assert shop.images() == {"image2"}


def test_a_service_gets_two_volumes_once_they_are_on_one_node(site):
    def report_cache(document):
        sandbox = document["nodes"][LEADER]["report"]["sandboxes"]["store"]
        sandbox["volumes"] = [*sandbox["volumes"], "cache"]

    add_volume(site)
    edit_input(site.play, report_cache)
    release = site.play.runtime["store"]["v1"]
    release["daemons"]["cache"] = {"image": "cache.1"}
    release["role"]["daemons"]["cache"] = {"volumes": ["cache"]}
    site.advance(60)
    Path("image/config").mkdir(parents=True)
    mounts = "{/cache: !Volume {name: cache}, /data: !Volume {name: data}}"
    Path("image/config/db.yaml").write_text(f"executable: /db\nvolumes: {mounts}")
    Path("manor.yaml").write_text("roles: {store: {image: ./image}}")
    refused = "deploy --no-build --dry-run"
    assert site.manor(refused) == 1, site.output
    assert site.manor(site.printed("first run `manor (.*?)`")) == 0, site.output
    assert pin_of_volume(site).host == LEADER
    assert site.manor(refused) == 0 and "replace db" in site.output, site.output


def test_a_rollback_finds_its_volume_after_the_restore(site):
    add_backups(site)
    releases = site.play.runtime["store"]
    releases["v1"]["daemons"]["db"]["named_volumes"] = ["data"]
    releases["v2"] = {"daemons": {"db": {"image": "db.2"}}, "role": {}}
    site.advance(60)
    assert site.manor("rollback v2 -p store --yes") == 0, site.output
    assert site.manor(f"volumes remove {VOLUME} --yes") == 0, site.output
    refused = "rollback v1 -p store --strict"
    assert site.manor(refused) == 1, site.output
    site.manor(site.printed("first run `manor (.*?)`"))  # its status is 1 until a service mounts the volume
    assert "is in place after a restore" in site.output
    assert site.manor(refused) == 0, site.output
    assert site.images() == {"db.1"} and site.swaps == 1


def test_a_role_runs_once_its_sandbox_allows_more(site, monkeypatch):
    def allow(_cluster, role, needed, _say):
        site.sandbox = widen(site.sandbox, f"{role}.yaml", needed)

    monkeypatch.setattr("manor.cli.access.sandbox.refresh_members", lambda _: None)
    monkeypatch.setattr("manor.cli.access.sandbox.allow", allow)
    site.sandbox = DEFAULT_SANDBOX_TEXT
    site.build()
    Path("image1/config/app.yaml").write_text("executable: /app\nvolumes: {/media: !Readonly /srv/media}")
    assert site.manor("deploy --no-build") == 1
    command = site.printed("an administrator runs `manor (.*?)`")
    assert site.manor(command.replace("OPTION", "--read-path /srv/media")) == 0, site.output
    assert site.manor("deploy --no-build") == 0, site.output
    assert site.images() == {"image1"}
