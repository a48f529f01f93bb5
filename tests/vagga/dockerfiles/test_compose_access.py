"""`build.secrets`, `build.ssh` and `build.additional_contexts`, from the Compose file to the image."""

import json
import os
import subprocess
from unittest.mock import Mock

import pytest

from manor.config.errors import ManorError
from manor.deploy.compose.build_access import build_credentials
from manor.deploy.compose.images import base_containers, project_root
from manor.deploy.compose.parser.loader import Selection, load_project
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.compose.service import Service
from manor.deploy.compose.steps import Source, image_sources
from manor.deploy.compose.yaml_output import dump
from manor.deploy.deployment.assemble.build_context import BuildContext, describe_file
from manor.vagga.inputs.build_credentials import VARIABLE
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.steps.dockerfile import Dockerfile
from tests.vagga.dockerfiles.private_registry import private_registry
from tests.vagga.dockerfiles.project import write_project

COMPOSE = """\
    name: shop
    services:
      web:
        build:
          context: app
          secrets: [from_file, { source: from_variable, target: renamed }]
          ssh: [deploy=key]
          additional_contexts: { extra: ./extra }
    secrets:
      from_file: { file: token }
      from_variable: { environment: TOKEN }
"""
DOCKERFILE = """\
    FROM oci:base
    COPY --from=extra note /note
    RUN --mount=type=secret,id=from_file --mount=type=secret,id=renamed \\
        cat /run/secrets/from_file /run/secrets/renamed | busybox tee /dev/stderr | tr a-z A-Z > /upper
    RUN --mount=type=ssh,id=deploy test -S $SSH_AUTH_SOCK
"""


def compile_project(project):
    diagnostics = Diagnostics()
    compose = load_project(project.root, {"TOKEN": "swordfish"}, Selection(), diagnostics)
    containers, _ = base_containers([Service("web", compose, diagnostics)], project_root(compose))
    return compose, containers, diagnostics


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_buildah_gets_them_and_no_secret_is_kept(project):
    write_project(project.root)
    for name, text in {"compose.yaml": COMPOSE, "app/Dockerfile": DOCKERFILE, "extra/note": "first"}.items():
        project.write(name, text)
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", project.root / "key"], check=True)
    compose, containers, diagnostics = compile_project(project)
    diagnostics.raise_errors()
    project.config(dump({"containers": containers}))
    assert b"the build secret `from_file` has no value" in project.run("_build", "shop-web-base").stderr

    granted = {VARIABLE: build_credentials(compose).encode()}
    result = project.run("_build", "shop-web-base", environ=granted)
    assert result.returncode == 0, result.stderr.decode()
    assert b"building with buildah" in result.stderr
    assert b"hunter2" not in result.stderr
    assert b"swordfish" not in result.stderr
    root = project.image("shop-web-base")
    assert ((root / "upper").read_text(), (root / "note").read_text()) == ("HUNTER2\nSWORDFISH", "first")
    search = ["grep", "-rlF", "-Dskip", "-e", "hunter2", "-e", "swordfish", "vagga.yaml", ".vagga/"]
    assert subprocess.run(search, cwd=project.root, capture_output=True).stdout == b""

    assert project.run("_build", "--explain", "shop-web-base").returncode == 0
    project.write("extra/note", "second")
    assert project.run("_build", "--explain", "shop-web-base").returncode == 29


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_buildah_gets_an_image_context_with_the_login_of_a_credential_helper(project):
    write_project(project.root)
    project.settings = "{}"  # a shared cache could know this address from another run
    project.write("app/Dockerfile", "FROM scratch\nCOPY --from=extra /bin/busybox /copied\n")
    config = project.home / ".docker/config.json"
    config.parent.mkdir()
    with private_registry(project) as address:
        project.write("compose.yaml", COMPOSE.replace("./extra", f'"docker-image://{address}/base"'))
        compose, containers, _ = compile_project(project)
        project.config(dump({"containers": containers}))
        project.environ[VARIABLE] = build_credentials(compose).encode()
        assert b"authentication required" in project.run("_build", "shop-web-base").stderr
        config.write_text(json.dumps({"credsStore": "test", "auths": {address: {}}}))
        project.out("_build", "shop-web-base")
        assert (project.image("shop-web-base") / "copied").read_bytes().startswith(b"\x7fELF")

        config.write_text(json.dumps({"credHelpers": {address: "test"}}))
        project.config(f"containers: {{ pulled: {{ setup: [!Image 'docker://{address}/base:latest'] }} }}")
        project.out("_build", "pulled")
        assert (project.image("pulled") / "bin/busybox").is_file()


@pytest.mark.system
@pytest.mark.slow
def test_buildah_runs_the_triggers_of_a_built_context(project):
    write_project(project.root)
    project.write("app/settings", "mine")
    base = "FROM oci:base\nONBUILD COPY settings /settings\nONBUILD RUN cat /settings > /copy"
    contexts = f"{{ base: !Dockerfile {{ context: app, text: {json.dumps(base)} }} }}"
    step = f"!Dockerfile {{ context: app, text: FROM base, built-contexts: {contexts} }}"
    project.config(f"containers: {{ c: {{ setup: [{step}] }} }}")
    project.out("_build", "--builder=buildah", "c")
    assert (project.image("c") / "copy").read_text() == "mine"

    def source_digest():
        return json.loads((project.image("c").resolve().parent / "meta.json").read_bytes())["source_digest"]

    before = source_digest()
    project.write("app/settings", "edited")
    project.out("_build", "--builder=buildah", "c")
    assert source_digest() != before


def test_a_dockerfile_may_be_in_lower_case_and_name_its_base_by_architecture(project):
    project.write(
        "app/dockerfile", "FROM r.test/a AS base-amd64\nFROM r.test/a AS base-arm64\nFROM base-${TARGETARCH}\n"
    )
    project.write("compose.yaml", "services: { web: { build: app } }")
    _, containers, diagnostics = compile_project(project)
    diagnostics.raise_errors()
    [[step]] = (container.setup for container in containers.values())
    assert step.path == "app/dockerfile"
    assert image_sources(step, project.root) == [Source("docker://r.test/a", None)]


def test_docker_gets_no_context_that_would_drop_a_stage(project):
    project.write("Dockerfile", "FROM base AS base\nRUN kept\n")
    step = Dockerfile(path="Dockerfile", built_contexts={"base": Dockerfile(text="FROM scratch")})
    with pytest.raises(ManorError, match="Dockerfile:1:1: a stage has the name of the image `base`"):
        step.fetch(Mock(files=ProjectFiles(project.root), requires_docker=True))


def test_a_node_is_sent_the_additional_contexts(project):
    files = {"app/Dockerfile": "FROM named\n", "extra/note": "", "extra/a.log": "", "extra/.dockerignore": "*.log"}
    for name, text in (files | {"unrelated": ""}).items():
        project.write(name, text)
    project.write("compose.yaml", COMPOSE.replace("./extra", './extra, named: "docker-image://r.test/a"'))
    context = BuildContext(project.root, compile_project(project)[1])
    assert set(context.files) == {"app", "app/Dockerfile", "extra", "extra/note", "extra/.dockerignore"}
    assert context.registries == {"r.test"}


@pytest.mark.parametrize(
    ("source", "cause"),
    [("service:db", "not an active service"), ("https://git.test/a.git", "remote"), ("./absent", "not a directory")],
)
def test_a_context_that_cannot_be_used_is_refused_with_its_line(project, source, cause):
    project.write("app/Dockerfile", "FROM scratch\n")
    project.write("compose.yaml", COMPOSE.replace("./extra", f'"{source}"'))
    [error] = compile_project(project)[2].errors
    assert "compose.yaml:8:" in str(error)
    assert cause in str(error)


def test_a_node_is_sent_a_growing_file_as_it_was_at_one_moment(project):
    project.write("app/Dockerfile", "FROM scratch\nCOPY Dockerfile /\n")
    project.write("compose.yaml", "services: { web: { build: app } }")
    log = project.write("app/debug.log", "one")
    context = BuildContext(project.root, compile_project(project)[1])
    log.write_text("one two")
    sources = context.snapshot([file.content for file in context.files.values()], project.home)
    log.write_text("one two three")
    listed = context.files["app/debug.log"]
    assert sources[listed.content].read_text() == "one two"
    assert describe_file(sources[listed.content]) == listed


@pytest.mark.system
def test_files_that_cannot_be_read_fail_only_a_build_that_copies_them(users_project):
    project = users_project
    project.write("app/Dockerfile", "FROM scratch\nCOPY code /\n")
    project.write("app/code", "code")
    (project.root / "app/pgdata").mkdir(0o700)
    (project.root / "app/acme.json").touch(0o600)
    (project.root / os.fsdecode(b"app/caf\xe9")).touch()
    project.config("containers: { c: { setup: [!Dockerfile app/Dockerfile] } }")
    project.out("_build", "--builder=buildah", "c")
    assert (project.image("c") / "code").read_text() == "code"
    project.write("app/Dockerfile", "FROM scratch\nCOPY code pgdata /\n")
    assert b"pgdata" in project.run("_build", "--builder=buildah", "c").stderr.splitlines()[-1]
