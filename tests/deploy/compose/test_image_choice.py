"""Which image a service gets, and the keys whose effect differs from Docker's."""

import copy
import json

import pytest

from manor.config.errors import ConfigError
from manor.deploy.compose.image_choice import KnownImages, choose_images
from manor.deploy.compose.parser.loader import Selection, load_project
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.compose.pull_policy import refresh_period
from manor.deploy.compose.service import Service
from manor.deploy.deployment.plan.lacking_files import find_lacking_files
from manor.image_delivery.releases import encode_release, equivalent_encodings
from tests.deploy.compose.test_compiler import Compiled, directory  # noqa: F401 (fixtures)

IMAGE = "registry.test/product:1"
UNPUBLISHED = {"pull_problem": lambda _: "manifest unknown"}


def load(tmp_path, **service):
    (tmp_path / "compose.yaml").write_text(json.dumps({"services": {"app": service}}))
    return load_project(tmp_path, {}, Selection(name="shop"), Diagnostics())


@pytest.mark.parametrize(
    ("keys", "known", "is_pulled", "notice"),
    [
        ({}, {}, False, "write `pull_policy: missing`"),
        ({}, {"built": {"app"}, "refresh": True}, False, "is built here"),
        ({"image": "shop_app"}, {}, False, None),
        ({"pull_policy": "build"}, {}, False, None),
        ({"pull_policy": "never"}, {}, False, None),
        ({"pull_policy": "if_not_present"}, {}, True, None),
        ({"pull_policy": "missing"}, {"built": {"app"}}, False, "pass --pull once"),
        ({"pull_policy": "missing"}, {"built": {"app"}, "refresh": True}, True, None),
        ({"pull_policy": "always"}, UNPUBLISHED | {"built": {"app"}}, False, "pass --pull once"),
        ({"pull_policy": "daily"}, UNPUBLISHED, False, "cannot be pulled: manifest unknown"),
        ({"pull_policy": "daily"}, UNPUBLISHED | {"pulled": {"app"}}, True, None),
        ({"build": "absent"}, {}, True, "there is no Dockerfile"),
        ({"build": "absent"}, {"built": {"app"}}, False, "is built here"),
        ({"build": "absent", "image": "shop_app"}, {}, False, None),
    ],
)
def test_a_service_with_image_and_build(tmp_path, keys, known, is_pulled, notice):
    diagnostics = Diagnostics()
    project = choose_images(load(tmp_path, **{"image": IMAGE, "build": "."} | keys), KnownImages(**known), diagnostics)
    assert (project.spec.services["app"].build is None) == is_pulled
    assert [notice in warning.message for warning in diagnostics.warnings] == ([True] if notice else [])


def test_a_policy_that_follows_the_tag_is_not_passed_over(tmp_path):
    diagnostics = Diagnostics()
    choose_images(load(tmp_path, image=IMAGE, build=".", pull_policy="always"), KnownImages(built={"app"}), diagnostics)
    (hazard,) = diagnostics.hazards
    assert "`pull_policy: build`" in hazard.remedy


@pytest.mark.parametrize(
    ("policy", "seconds"),
    [("missing", None), ("always", 0), ("weekly", 604_800), ("every_1d12h", 129_600), ("refresh", 300), ("x", None)],
)
def test_refresh_periods(tmp_path, policy, seconds):
    service = Service("app", load(tmp_path, image=IMAGE, pull_policy=policy, pull_refresh_after="5m"), Diagnostics())
    assert refresh_period(service) == seconds
    assert bool(service.diagnostics.errors) == (policy == "x")


def test_a_cycle_of_builds_is_refused_and_an_image_may_extend_its_own_published_name(tmp_path):
    services = {name: {"image": name, "build": {"dockerfile_inline": "FROM a:latest"}} for name in "ab"}
    containers = Compiled(tmp_path, json.dumps({"services": services})).containers
    assert [list(containers[f"shop-{name}-base"].setup[0].built_contexts) for name in "ab"] == [[], ["a:latest"]]
    services["a"]["build"]["dockerfile_inline"] = "FROM b"
    with pytest.raises(ConfigError, match="build cycle: a -> b -> a"):
        Compiled(tmp_path, json.dumps({"services": services}))


@pytest.mark.parametrize(
    ("keys", "remedy"),
    [
        ("tty: true", "sleep infinity"),
        ("logging: {driver: gelf}", "forward them"),
        ("logging: {driver: json-file, options: {max-size: 1m}}", None),
        ("logging: {driver: none}", None),
        ("mem_swappiness: 0", "only `mem_limit`"),
        ("depends_on: {db: {condition: service_started, restart: true}}", None),
        ("links: [db]", None),
        ("pull_policy: never", "docker-archive:FILE"),
        ("build: {shm_size: 1g}", "name it in `image`"),
        ("build: {extra_hosts: [a=10.0.0.1]}", "`build.args`"),
        ("credential_spec: {file: a.json}", None),
        ("deploy: {update_config: {failure_action: continue}}", "rolls back instead"),
    ],
)
def test_a_key_is_accepted_and_is_reported_if_docker_would_act_on_it(tmp_path, keys, remedy):
    compiled = Compiled(tmp_path, f"services: {{db: {{image: db}}, app: {{image: app, {keys}}}}}")
    warnings = compiled.warnings + compiled.hazards
    assert remedy in warnings if remedy else warnings == ""


def test_a_missing_read_only_directory_is_empty_where_docker_would_create_it(tmp_path):
    def compiled(mount, **target):
        return Compiled(tmp_path, f"services: {{app: {{image: app, volumes: [{mount}]}}}}", **target)

    short = compiled("'./optional/plugins:/plugins:ro'")
    assert "optional/plugins does not exist, so /plugins is empty" in short.warnings
    assert short.config("app").volumes["/plugins"].path == short.containers["shop-app"].setup[1].path
    for mount in ("{type: bind, source: ./plugins, target: /p, read_only: true}", "'./Caddyfile:/Caddyfile:ro'"):
        with pytest.raises(ConfigError, match="does not exist"):
            compiled(mount)
    assert short.native.spec.document["daemons"]["app"]["empty_mounts"] == ["/plugins"]
    assert "is empty" in compiled("'./conf.d:/plugins:ro'", empty_mounts={"app": ["/plugins"]}).warnings
    with pytest.raises(ConfigError, match="dist does not exist"):
        compiled("'./dist:/www:ro'", empty_mounts={"app": []})


def test_services_with_one_image_get_one_choice(tmp_path):
    services = dict.fromkeys(("new", "old"), {"image": IMAGE, "build": ".", "pull_policy": "missing"})  # noqa: RUF024
    project = Compiled(tmp_path, json.dumps({"services": services})).project
    assert choose_images(project, KnownImages(built={"old"}), Diagnostics()) is project


def test_a_base_that_only_an_inactive_service_builds_is_named(tmp_path):
    base = {"image": "base", "build": ".", "profiles": ["build"]}
    app = {"build": {"dockerfile_inline": "FROM base\nCOPY --from=own / /", "tags": ["own"]}}
    assert "base is pulled" in Compiled(tmp_path, json.dumps({"services": {"base": base, "app": app}})).hazards


@pytest.mark.parametrize(
    ("keys", "remedy"),
    [
        ("scale: 0", "remove the count"),
        ("deploy: {replicas: 2}", "remove the count"),
        ("deploy: {replicas: 1, placement: {constraints: [node.role == manager]}}", None),
        ("deploy: {placement: {constraints: [node.hostname == n2]}}", "remove these constraints"),
    ],
)
def test_a_job_that_would_run_otherwise_than_its_file_says_is_a_hazard(tmp_path, keys, remedy):
    compiled = Compiled(tmp_path, f"services: {{clean: {{image: app, x-manor: {{schedule: '@daily'}}, {keys}}}}}")
    assert remedy in compiled.hazards if remedy else not compiled.hazards


@pytest.mark.parametrize(("driver", "is_discarded", "container_format"), [("none", True, 5), ("local", False, 4)])
def test_only_the_logging_driver_none_discards_output(tmp_path, driver, is_discarded, container_format):
    compiled = Compiled(tmp_path, json.dumps({"services": {"app": {"image": "app", "logging": {"driver": driver}}}}))
    assert compiled.native.configs["app"].discard_output is is_discarded
    assert compiled.native.spec.container_format == container_format


@pytest.mark.parametrize(("left", "is_hazard"), [("assets/.gitkeep", True), ("assets/other.js", False)])
def test_a_read_only_directory_must_not_lose_all_its_files(tmp_path, left, is_hazard):
    def release():
        return Compiled(tmp_path, "services: {app: {image: app, volumes: ['./dist:/www:ro']}}").native.spec

    (tmp_path / "dist/assets").mkdir(parents=True)
    (tmp_path / "dist/index.html").write_text("page")
    running = release()
    (tmp_path / "dist/index.html").rename(tmp_path / "dist" / left)
    hazards = [hazard.message.partition(" and ")[0] for hazard in find_lacking_files(running, release(), ())]
    assert hazards == ["`dist` has files in the running release"] * is_hazard
    assert list(find_lacking_files(release(), release(), ())) == []


def test_a_release_of_an_older_manor_with_a_read_only_directory_is_unchanged(tmp_path):
    (tmp_path / "dist").mkdir()
    (tmp_path / "dist/index.html").write_text("page")
    document = Compiled(tmp_path, "services: {app: {image: app, volumes: ['./dist:/www:ro']}}").native.spec.document
    stored = copy.deepcopy(dict(document))
    del stored["project"]["mounts"][0]["has_files"]
    assert encode_release(stored) in equivalent_encodings(document)
