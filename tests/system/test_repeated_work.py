"""On a real node, nothing is built or sent twice, unless the user asks for it."""

import random
import shutil
import subprocess

import pytest

from tests.cli.demo.machines import machines
from tests.deploy.compose.deployment import Deployer
from tests.vagga.oci_images import busybox_layer, layer, write_layout

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]

DOCKERFILE = """\
FROM oci:base AS build
RUN mkdir /app && cat /proc/sys/kernel/random/uuid > /app/id && busybox tail -c 6000000 /ballast > /app/vendor
COPY page /app/
FROM oci:base
COPY --from=build /app /app
"""
COMPOSE = """\
name: shop
services:
  web:
    build: .
    command: [busybox, sleep, "9999"]
    environment: { PASSWORD: $PASSWORD }
    volumes: ["./settings:/settings:ro", "data:/data"]
    stop_signal: SIGKILL
volumes: { data: }
"""
FILES = {"Dockerfile": DOCKERFILE, "compose.yaml": COMPOSE, ".env": "PASSWORD=1\n", "page": "1\n", "settings": "1\n"}


@pytest.fixture(scope="module")
def user(tmp_path_factory):
    with machines(1) as cluster, pytest.MonkeyPatch.context() as patch:
        user = Deployer(cluster, tmp_path_factory.mktemp("user"), trust=None)
        patch.setenv("XDG_CACHE_HOME", str(user.directory / "cache"))
        patch.setenv("MANOR_BUILDER", "buildah")
        user.manor(user.directory, "setup", *cluster.names)
        yield user


@pytest.fixture(scope="module")
def project(user):
    project = user.directory / "first"
    ballast = layer(("ballast", random.Random(0).randbytes(8 << 20), 0o644, 0))
    write_layout(project / "base", [busybox_layer(), ballast], Env=["PATH=/bin"])
    for name, text in FILES.items():
        (project / name).write_text(text)
    user.manor(project, "deploy")
    return project


@pytest.mark.parametrize("page", ["1\n", "edited\n"])
def test_another_project_uploads_nothing_large_that_the_node_has(user, project, tmp_path, page):
    def received_bytes():
        counters = subprocess.check_output([*user.cluster.ssh, user.cluster.names[0], "cat /proc/net/dev"], text=True)
        return sum(int(line.split()[1]) for line in counters.splitlines()[2:] if line.split()[0] != "lo:")

    clone = shutil.copytree(project, tmp_path / "clone")
    (clone / "page").write_text(page)
    name, before = f"staging-{len(page)}", received_bytes()
    user.manor(clone, "deploy", "-p", name, "--yes")
    assert received_bytes() - before < 4 << 20
    sizes = user.manor(
        clone, "exec", "-p", name, "web", "busybox", "stat", "-c%s", "/ballast", "/app/vendor", "/app/page"
    )
    assert sizes.split() == ["8388608", "6000000", str(len(page))]
    user.manor(clone, "down", "-p", name, "--yes")


@pytest.mark.parametrize("edited", [None, "compose.yaml", ".env", "page", "settings"], ids=str)
def test_a_fresh_clone_builds_only_if_it_differs(user, project, tmp_path, edited):
    clone = shutil.copytree(project, tmp_path / "clone")
    if edited:
        (clone / edited).write_text(FILES[edited].replace("1", "2").replace("SIGKILL", "SIGKILL\n    scale: 0"))
    done = user.complete(clone, "deploy", "-v", *["--dry-run"] * bool(edited))
    output = done.stdout + done.stderr
    assert ("building with buildah" in output) == bool(edited), output
    assert ("nothing has changed" in output) != bool(edited), output


def test_no_cache_deploys_a_new_build_from_which_later_ones_continue(user, project):
    def deploy(*options):
        user.manor(project, "deploy", *options)
        return user.manor(project, "exec", "web", "cat", "/app/id")

    old = deploy()
    new = deploy("--no-cache")
    assert new != old
    assert deploy() == new
    (project / "page").write_text("edited\n")
    assert deploy() == new
