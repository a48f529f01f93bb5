"""Assembling a release from images and a release file, and the checks before anything is delivered."""

from types import SimpleNamespace

import pytest

from manor.config.errors import ConfigError
from manor.config.findings import Severity
from manor.config.loader import load_data
from manor.deploy.client.push import encode_release
from manor.deploy.deployment.assemble.admission import admit_releases
from manor.deploy.deployment.assemble.from_images import release_of
from manor.deploy.deployment.assemble.sandbox_check import check_default_sandbox
from manor.deploy.deployment.findings import Review
from manor.deploy.deployment.manifest import ProjectRole
from manor.deploy.deployment.release import DeployFailed
from manor.host.lithos_files.default_sandbox import DefaultSandbox
from manor.lithos.process_config import DEFAULT_SANDBOX_TEXT
from manor.model.rules.releases import declared_role
from manor.vagga.steps.image_config import GENERATED_MARK
from tests.deploy.client.responses import decoding

RUN = "executable: /bin/true\n"
GENERATED = f"{GENERATED_MARK}\n{RUN}"
ENABLED = DefaultSandbox(roles_from_releases=True, config=DEFAULT_SANDBOX_TEXT)


def assemble(directory, text=None, web=""):
    files = {
        "app/config/web.yaml": RUN + web,
        "app/config/migrate.yaml": RUN + "kind: Command\n",
        "app/config/image.yaml": GENERATED,
        "pg/config/image.yaml": GENERATED + "expose: [5432]\nvolumes: {/data: !Volume {name: pgdata}}\n",
        "release.yaml": text or "",
    }
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(content)
    return release_of(
        directory, "shop", ProjectRole(image="./app", images={"db": "./pg"}, release=text and "release.yaml")
    )


def declare(release, default=ENABLED, **present):
    responses = {"/v1/default-sandbox": default, "/v1/roles": {"shop": present}}
    cluster = SimpleNamespace(get=decoding(lambda path: responses.get(path, {})))
    (release,) = admit_releases(cluster, [release], Review(print))
    return release.metadata.get("role")


@pytest.mark.parametrize(("volume", "hazards"), [("!Volume {}", 1), ("!Volume {name: files}", 0), ("!RootDir {}", 0)])
def test_an_anonymous_volume_of_a_native_daemon_is_a_hazard(tmp_path, volume, hazards):
    release = assemble(tmp_path, web=f"volumes: {{/files: {volume}}}")
    cluster = SimpleNamespace(get=decoding({"/v1/default-sandbox": ENABLED}.get))
    found = [finding.severity for finding in check_default_sandbox(cluster, release)]
    assert found == [Severity.HAZARD] * hazards


def test_volumes_and_ports_come_from_the_images(tmp_path):
    assert assemble(tmp_path).metadata["daemons"] == {
        "web": {"image": "app", "config": "/config/web.yaml"},
        "db": {
            "image": "pg",
            "config": "/config/image.yaml",
            "named_volumes": ["pgdata"],
            "volume_mounts": {"/data": {"volume": "pgdata"}},
            "exposed_ports": ["5432/tcp"],
        },
    }
    assert list(release_of(tmp_path, "shop", ProjectRole(image="./pg")).metadata["daemons"]) == ["shop"]


@pytest.mark.parametrize(("start", "end"), [("", "\n"), ("\ufeff", "\r\n")])
def test_the_scheduler_reads_the_declaration_as_written(tmp_path, start, end):
    lines = [
        "role:",
        "  title: ~",
        "  daemons:",
        "    db: &a {instances: 2}",
        "    web: {<<: *a, variables: {v: 3.10, z: 08, e: 😀}}",
        "  commands: {migrate: {before-deploy: TRUE}}",
    ]
    on_the_node = load_data(encode_release(assemble(tmp_path, start + end.join(lines)).metadata), "v1.yaml")
    role = declared_role(on_the_node["role"], (), ())
    assert (role.title, role.daemons["web"].instances, role.commands["migrate"].before_deploy) == (None, 2, True)
    assert role.daemons["web"].variables == {"v": "3.10", "z": "08", "e": "😀"}


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("daemons: {wbe: {}}", "2:18: the release has no `wbe`"),
        ("template: mine/v1", "2:13: a release may not set `template`"),
        ("update: {health: {metric: 'sum(', max: 1}}", "2:29: invalid PromQL"),
        ("commands: {migrate: {after: [bd]}}", "2:31: no daemon `bd`"),
    ],
)
def test_a_mistake_in_the_declaration_has_its_position(tmp_path, line, error):
    with pytest.raises(ConfigError, match=f"release.yaml:{error}"):
        assemble(tmp_path, f"role:\n  {line}\n")


def test_only_a_role_that_the_cluster_does_not_declare_gets_a_declaration(tmp_path):
    assert declare(assemble(tmp_path)) == {}
    assert declare(assemble(tmp_path), version="v1", declared_by="release") == {}
    assert declare(assemble(tmp_path), title="shop") is None
    with pytest.raises(DeployFailed, match="manor setup --default-sandbox"):
        declare(assemble(tmp_path, "role: {}"), DefaultSandbox())


def test_what_exceeds_the_default_sandbox_is_refused_with_the_line_to_add(tmp_path):
    with pytest.raises(DeployFailed, match=r"/config/web.yaml:2:\d+: .*`readonly-paths: \{ /etc: "):
        declare(assemble(tmp_path, web="volumes: {/mnt: !Readonly /etc}\n"))


def test_a_handwritten_image_yaml_is_a_daemon_like_any_other(tmp_path):
    assemble(tmp_path)
    (tmp_path / "app/config/image.yaml").write_text(RUN)
    assert list(release_of(tmp_path, "shop", ProjectRole(image="./app")).metadata["daemons"]) == ["image", "web"]
