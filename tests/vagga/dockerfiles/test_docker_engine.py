"""Builds and pulls with a real Docker engine, in a test node. Most of them are in `make test-targets`."""

import json
import os
import shutil
import subprocess
from functools import partial
from pathlib import Path

import pytest

from manor.vagga.inputs.build_credentials import VARIABLE
from manor.vagga.inputs.docker_engine import SNAPSHOTTER
from tests.cli.demo.docker import choose_image_store, client_environment, docker_node, forwarded, run
from tests.deploy.compose.stand_in_images import files_layer
from tests.vagga.dockerfiles.cases import docker_archive
from tests.vagga.dockerfiles.private_registry import private_registry
from tests.vagga.dockerfiles.project import ARGUMENTS, RECORDING, observations, write_project
from tests.vagga.moving_registry import moving_registry
from tests.vagga.oci_images import busybox_layer, write_layout
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [
    pytest.mark.system,
    pytest.mark.slow,
    pytest.mark.timeout(900),
]


@pytest.fixture(scope="module")
def node():
    with docker_node() as cluster:
        run(cluster, "true")
        yield cluster


@pytest.fixture(scope="module", params=[pytest.param("classic", marks=pytest.mark.targets), "containerd"])
def engine(request, node, tmp_path_factory):
    choose_image_store(node, request.param)
    return client_environment(node, tmp_path_factory.mktemp("docker"))


@pytest.fixture
def build(engine, project):
    write_project(project.root)
    project.environ |= engine
    archive = project.home / "base.tar"
    subprocess.run(["skopeo", "copy", "-q", "oci:base", f"docker-archive:{archive}:base"], cwd=project.root, check=True)
    subprocess.run(["docker", "load", "-q", "-i", archive], env=engine, check=True)

    def build(step, *options, status=0):
        project.config(f"containers: {{ c: {{ setup: [{step}] }} }}")
        result = project.run("_build", *options, "c")
        assert result.returncode == status, result.stderr.decode()
        return result.stderr.decode()

    return build


def test_the_engine_is_the_default_and_builds_the_recorded_image(build, project):
    project.settings = f"{{ build-secrets: {{ token: {project.root}/token }} }}"
    step = f"!Dockerfile {json.dumps({'context': 'app', 'args': ARGUMENTS})}"
    assert "building with docker" in build(step)
    root = project.image("c")
    config = json.loads((root.parent / "meta.json").read_text())["state"]["tools"]["image"]
    assert observations((root / "observed").read_text(), config) == json.loads(RECORDING.read_text())["observations"]


def test_a_labelled_build_shows_the_instructions_as_they_are_written(build):
    lines = [
        "FROM base AS first",
        "ARG TOKEN",
        'RUN test -n "$TOKEN"',
        "FROM first",
        "COPY one.txt /",
        "RUN ! : $TOKEN",
    ]
    step = {"context": "app", "text": "\n".join(lines), "args": {"TOKEN": "hunter2"}}
    output = build(f"!Dockerfile {json.dumps(step)}", "--label=c=web", status=121)
    for number in (1, 3, 5, 6):
        assert f"web: app/Dockerfile:{number} {lines[number - 1]}\n" in output, output
    assert "hunter2" not in output, output


def test_another_builder_keeps_an_image_that_is_up_to_date(build):
    step = '!Dockerfile { context: app, text: "FROM scratch\\nCOPY one.txt /" }'
    assert "building with docker" in build(step)
    assert build(step, "--builder=buildah") == ""


def test_final_copies_need_the_engine_only_above_scratch_or_a_base_with_onbuild(build, project):
    write_layout(project.root / "triggers", [busybox_layer()], OnBuild=["COPY one.txt /"])
    subprocess.run(["docker", "load", "-i", docker_archive(project.root, "triggers")], env=project.environ, check=True)
    for base, copy in (("base", "one.txt"), ("scratch", "one.txt"), ("triggers", "two.txt")):
        step = f"!Dockerfile {json.dumps({'context': 'app', 'text': f'FROM {base}{chr(10)}COPY {copy} /'})}"
        build(step)
        project.write("app/one.txt", base)
        assert ("building with docker" in build(step)) == (base != "base")
        assert (project.image("c") / "one.txt").read_text() == base


@pytest.mark.parametrize("has_skopeo", [True, False])
def test_the_config_of_a_base_that_the_engine_lacks_comes_from_its_registry(build, project, node, has_skopeo):
    if not has_skopeo:
        hide = f'mount --bind /dev/null {shutil.which("skopeo")} && exec "$@"'
        project.before = ["unshare", "--mount", "sh", "-c", hide, "sh"]
    with moving_registry(project.home) as registry, forwarded(node, "-R", f"{registry.address}:{registry.address}"):
        wait_until(
            lambda: registry.address in run(node, "ss -ltn"), "the forwarded port", within_s=60, tolerate=NODE_ERRORS
        )
        registry.push("17")
        step = f'!Dockerfile {{ context: app, text: "FROM {registry.image}\\nCOPY one.txt /" }}'
        build(step, "--builder=docker")
        project.write("app/one.txt", "edited")
        assert "building with docker" not in build(step, "--builder=docker")
    assert [(project.image("c") / name).read_text() for name in ("version", "one.txt")] == ["17", "edited"]


@pytest.mark.targets
@pytest.mark.parametrize("engine", ["classic"], indirect=True)  # the containerd store does that by itself
def test_the_classic_store_pushes_only_new_layers_if_it_reaches_the_client(request, build, project, node):
    calls = project.home / "calls"
    program = shutil.which("docker", path=project.environ["PATH"])
    project.write(f"{project.home}/bin/docker", f'#!/bin/sh\necho $1 >> {calls}\nexec {program} "$@"', mode=0o755)
    project.environ["PATH"] = f"{project.home}/bin:{project.environ['PATH']}"
    (cache := project.home / "cache").mkdir()
    project.settings = f"{{ cache-dir: {cache} }}"

    def export(version):
        """Return the command that has exported the image, and the blobs that are new."""
        calls.write_text("")
        record = next(cache.glob("docker-exports/*/pushed.json"), None)
        before = json.loads(record.read_text()) if record else {}
        build(f'!Dockerfile {{ context: app, text: "FROM base\\nRUN echo {version} > /version" }}')
        assert (project.image("c") / "version").read_text() == f"{version}\n"
        assert (project.image("c") / "bin/busybox").is_file()
        after = [json.loads(file.read_text()) for file in cache.glob("docker-exports/*/pushed.json")]
        return {"save", "push"} & set(calls.read_text().split()), sum(len(one.keys() - before) for one in after)

    assert [export(1), export(2)] == [({"save"}, 0)] * 2
    project.network = os.open(f"/proc/{node.record.running[node.names[0]].pid}/ns/net", os.O_RDONLY)
    request.addfinalizer(partial(os.close, project.network))
    assert [export(3), export(4)] == [({"push"}, 4), ({"push"}, 2)]
    listed = subprocess.run(["docker", "images"], env=project.environ, capture_output=True, text=True).stdout
    assert "manor-build" not in listed


def test_files_of_equal_name_size_and_time_in_two_directories_are_kept_apart(build, project):
    for name in ("shop", "blog"):
        for directory in ("app", "more"):
            project.write(f"{name}/{directory}/site.txt", name)
            os.utime(project.root / name / directory / "site.txt", (1, 1))
        text = "FROM scratch\nCOPY site.txt /main\nCOPY --from=more site.txt /more"
        step = {"context": f"{name}/app", "contexts": {"more": f"{name}/more"}, "text": text}
        build(f"!Dockerfile {json.dumps(step)}")
        assert [(project.image("c") / file).read_text() for file in ("main", "more")] == [name, name]


def test_a_base_is_built_first_and_the_tag_behind_it_is_recorded(build, project, node):
    with moving_registry(project.home) as registry, forwarded(node, "-R", f"{registry.address}:{registry.address}"):
        wait_until(
            lambda: registry.address in run(node, "ss -ltn"), "the forwarded port", within_s=60, tolerate=NODE_ERRORS
        )
        digest = registry.push("17")
        first = {"context": "app", "text": f"FROM base\nCOPY --from={registry.image} /version /\nENV SET=first"}
        text = json.dumps("FROM first:latest\nRUN echo $SET $(cat /version) > /result")
        contexts = f'{{ "first:latest": !Dockerfile {json.dumps(first)} }}'
        build(f"!Dockerfile {{ context: app, text: {text}, built-contexts: {contexts} }}", "--builder=docker")
        assert (project.image("c") / "result").read_text() == "first 17\n"
        assert [pin["digest"] for pin in json.loads((project.image("c").parent / "pulled.json").read_text())] == [
            digest
        ]


@pytest.mark.targets
def test_a_rebuild_text_acts_once_also_on_a_built_base(build, project, engine):
    def stamps(edit, rebuild):
        stamp = "RUN cat /proc/sys/kernel/random/uuid >> /stamps"
        first = {"context": "app", "text": f"FROM base\n{stamp}", "rebuild": rebuild}
        text = json.dumps(f"FROM first\n{stamp}\nRUN echo {edit}")
        contexts = f"{{ first: !Dockerfile {json.dumps(first)} }}"
        build(f"!Dockerfile {{ context: app, text: {text}, built-contexts: {contexts} }}")
        return set((project.image("c") / "stamps").read_text().split())

    old = stamps(1, "old")
    assert stamps(2, "old") == old
    new = stamps(2, "new")
    assert len(new - old) == 2
    assert stamps(3, "new") == stamps(4, None) == new
    assert subprocess.run(["docker", "images", "-q", "manor-build"], env=engine, capture_output=True).stdout == b""


@pytest.mark.targets
def test_a_refresh_does_not_pull_a_built_base(build, project):
    contexts = '{ first: !Dockerfile { context: app, text: "FROM scratch\\nCOPY one.txt /" } }'
    text = json.dumps("FROM first\nCOPY two.txt /")
    build(f"!Dockerfile {{ context: app, text: {text}, built-contexts: {contexts} }}", "--refresh")
    assert (project.image("c") / "one.txt").read_text() == "one.txt\n"


@pytest.mark.targets
def test_an_image_that_only_the_engine_has_is_imported_and_serves_buildah_as_a_base(build, project):
    name = "127.0.0.1:1/base"  # nothing listens there, in the engine's node
    subprocess.run(["docker", "tag", "base", name], env=project.environ, check=True)
    step = f"!Image 'docker://{name}'"
    store = subprocess.check_output(["docker", "info", "--format={{.DriverStatus}}"], env=project.environ, text=True)
    if SNAPSHOTTER in store:  # it does not say where an image came from
        assert "leave out --pull or --refresh" in build(step, "--builder=docker", "--refresh", status=121)
        build(step, "--builder=docker")
    else:
        build(step, "--builder=docker", "--refresh")
    assert (project.image("c") / "bin/busybox").is_file()
    build(f'!Dockerfile {{ context: app, text: "FROM {name}\\nRUN echo ran > /ran" }}', "--builder=buildah")
    assert (project.image("c") / "ran").read_text() == "ran\n"


@pytest.mark.targets
@pytest.mark.parametrize("engine", ["classic"], indirect=True)
def test_a_refresh_takes_a_base_that_was_rebuilt_in_the_engine(build, project):
    name = "127.0.0.1:1/own"  # nothing listens there, in the engine's node
    step = f'!Dockerfile {{ context: app, text: "FROM {name}\\nRUN cat /stamp > /seen" }}'
    for stamp, options in (("first", ()), ("second", ("--refresh",))):
        text = f"FROM base\nRUN echo {stamp} > /stamp"
        subprocess.run(
            ["docker", "build", "-q", "-t", name, "-"], input=text, text=True, env=project.environ, check=True
        )
        build(step, "--builder=docker", *options)
        assert (project.image("c") / "seen").read_text() == f"{stamp}\n"


@pytest.mark.targets
def test_secrets_and_contexts_reach_the_build_and_a_failure_shows_its_output(build, project, engine):
    project.environ[VARIABLE] = '{"secrets": {"token": "aHVudGVyMg=="}}'
    text = """\
        FROM other
        COPY --from=tree a.txt /
        RUN --mount=type=secret,id=t cat /run/secrets/t && cat /run/secrets/t /a.txt | busybox wc -c > /size
    """
    step = {"context": "app", "contexts": {"tree": "app/tree"}, "image-contexts": {"other": "base"}}
    step |= {"secrets": {"t": "token"}, "text": text}
    output = build(f"!Dockerfile {json.dumps(step)}")
    assert "***" in output
    assert "hunter2" not in output
    assert int((project.image("c") / "size").read_text()) == len("hunter2tree/a.txt\n")
    output = build('!Dockerfile { context: app, text: "FROM base\\nRUN echo $((6 * 7))x; exit 3" }', status=121)
    assert "42x" in output
    assert "exit code: 3" in output.splitlines()[-1]
    assert not list(project.root.glob(".vagga/.cache/docker/*"))
    assert subprocess.run(["docker", "images", "-q", "manor-build"], env=engine, capture_output=True).stdout == b""


@pytest.mark.targets
def test_the_engine_pulls_with_the_login_of_a_credential_helper(build, project, node, engine):
    config = project.home / ".docker"
    config.mkdir()
    (config / "cli-plugins").symlink_to(Path(engine["DOCKER_CONFIG"], "cli-plugins"))
    project.environ["DOCKER_CONFIG"] = str(config)
    with private_registry(project) as address, forwarded(node, "-R", f"{address}:{address}"):
        wait_until(lambda: address in run(node, "ss -ltn"), "the forwarded port", within_s=60, tolerate=NODE_ERRORS)
        step = f"!Image 'docker://{address}/base'"
        assert "no basic auth credentials" in build(step, "--builder=docker", status=121)
        (config / "config.json").write_text('{"credsStore": "test"}')
        assert f"pulling {address}/base with docker" in build(step, "--builder=docker")
        assert (project.image("c") / "bin/busybox").is_file()
        run(node, f"docker image rm {address}/base")
        step = {"context": "app", "text": f"FROM {address}/base\nRUN echo ran > /ran"}
        build(f"!Dockerfile {json.dumps(step)}", "--builder=docker")
        assert (project.image("c") / "ran").read_text() == "ran\n"


@pytest.mark.targets
def test_a_pin_selects_the_recorded_image_after_its_tag_has_moved(build, project, node):
    with moving_registry(project.home) as registry, forwarded(node, "-R", f"{registry.address}:{registry.address}"):
        wait_until(
            lambda: registry.address in run(node, "ss -ltn"), "the forwarded port", within_s=60, tolerate=NODE_ERRORS
        )
        image = {"reference": f"docker://{registry.image}"}
        digest = registry.push("17")
        build(f"!Image {json.dumps(image)}", "--builder=docker")
        pins = json.loads((project.image("c").parent / "pulled.json").read_text())
        config = json.loads(registry.blob(digest).read_text())["config"]
        assert [(pin["digest"], pin["id"]) for pin in pins] == [(digest, config["digest"])]
        registry.push("18")
        build(f"!Image {json.dumps(image)}", "--builder=docker", "--refresh")
        assert (project.image("c") / "version").read_text() == "18"
        for tag, options in {
            "Image": image,
            "Dockerfile": {"context": "app", "text": f"FROM {registry.image}"},
        }.items():
            build(f"!{tag} {json.dumps(options | {'pins': pins})}", "--builder=docker")
            assert (project.image("c") / "version").read_text() == "17"


@pytest.mark.targets
def test_an_ssh_key_and_an_agent_reach_the_build(build, project):
    key, agent = project.home / "key", project.home / "agent"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    write_layout(project.root / "ssh", [busybox_layer(), files_layer(Path("/"), "usr/bin/ssh-add")], Env=["PATH=/bin"])
    archive = project.home / "ssh.tar"
    subprocess.run(["skopeo", "copy", "-q", "oci:ssh", f"docker-archive:{archive}:ssh"], cwd=project.root, check=True)
    subprocess.run(["docker", "load", "-q", "-i", archive], env=project.environ, check=True)
    text = """\
        FROM ssh
        RUN --mount=type=ssh,id=deploy /usr/bin/ssh-add -L > /from-key
        RUN --mount=type=ssh /usr/bin/ssh-add -L > /from-agent
    """
    with subprocess.Popen(["ssh-agent", "-D", "-a", agent], stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(agent.exists, "the agent", within_s=60, tolerate=NODE_ERRORS)
            subprocess.run(["ssh-add", "-q", key], env={"SSH_AUTH_SOCK": str(agent)}, check=True)
            project.environ[VARIABLE] = json.dumps({"ssh": {"web/deploy": str(key), "web/default": str(agent)}})
            step = {"context": "app", "text": text, "ssh": {"deploy": "web/deploy", "default": "web/default"}}
            build(f"!Dockerfile {json.dumps(step)}", "--builder=docker")
        finally:
            process.kill()
    for name in ("from-key", "from-agent"):
        assert (project.image("c") / name).read_text().split()[:2] == key.with_suffix(".pub").read_text().split()[:2]


@pytest.mark.targets
def test_a_rebuild_writes_only_its_new_layer_and_a_damaged_one_can_be_replaced(build, project):
    cache = project.home / 'a,"cache"'
    cache.mkdir()
    project.settings = json.dumps({"cache-dir": str(cache)})

    def blobs_after(version, *options):
        build(f'!Dockerfile {{ context: app, text: "FROM base\\nRUN echo {version} > /version" }}', *options)
        assert (project.image("c") / "version").read_text() == f"{version}\n"
        return {blob: blob.stat().st_mtime_ns for blob in cache.glob("docker-exports/*/layout/blobs/sha256/*")}

    first, second = blobs_after(1), blobs_after(2)
    assert len(first) == len(second) > 2
    assert len(second.items() - first.items()) == 2, "the config and one layer"
    max(second, key=lambda blob: blob.stat().st_size).write_bytes(b"damaged")
    blobs_after(2, "--force")
