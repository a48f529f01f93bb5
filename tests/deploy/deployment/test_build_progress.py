"""What a deployment shows of its builds and uploads."""

import shutil
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from manor.deploy.deployment.assemble.build_images import BuildOutput, build_containers
from manor.deploy.deployment.assemble.build_progress import BuildProgress
from manor.deploy.deployment.manifest import ProjectRole
from manor.deploy.deployment.release import BuiltRelease
from manor.deploy.deployment.upload_progress import describe_image, upload_display
from manor.image_delivery.layers import LAYER_FILE, LayerFile
from manor.image_delivery.progress import LinesDisplay, QuietDisplay, TerminalDisplay
from manor.model.release import ReleaseSpec


def build_on(display):
    """Return a function that advances the clock to a second, and gives the build these lines."""
    clock = SimpleNamespace(now=0.0)
    output = BuildOutput(QuietDisplay(display), 20, ["web", "db, cache"])
    output.progress = BuildProgress(QuietDisplay(display), lambda: clock.now)

    def at(second, *lines):
        clock.now = second
        for line in lines:
            output.add(line)
        output.progress.tick()

    return at


def test_a_log_gets_the_slow_steps_with_their_seconds(capsys):
    at = build_on(LinesDisplay())
    at(0, "[web] web: Dockerfile:2 COPY . .", "[web] web: Dockerfile:3 RUN npm ci", "[web] npm: warning")
    for second in (1, 2, 30, 31, 32):
        at(second, "[web] output")
    at(40, "[web] web: built")
    at(90)
    steps = [f"build: web: Dockerfile:3 RUN npm ci ({seconds} s)" for seconds in (1, 31, 40)]
    assert capsys.readouterr().out.splitlines() == ["build: running", *steps]


def test_a_terminal_has_each_running_build_and_the_last_output():
    terminal = Mock(TerminalDisplay)
    at = build_on(terminal)
    at(0, "[web] web: Dockerfile:3 RUN npm ci")
    at(2, "[db, cache] db, cache: pulling redis:7")
    at(5)
    terminal.node.assert_called_with("build", "web: Dockerfile:3 RUN npm ci (5 s)\ndb, cache: pulling redis:7 (3 s)")
    at(6, "[db, cache] db, cache: built", "[web] added 72 packages")
    terminal.node.assert_called_with("build", "web: Dockerfile:3 RUN npm ci (6 s)\n[web] added 72 packages")


@pytest.mark.system
@pytest.mark.slow
def test_a_real_build_shows_only_the_users_instructions(tmp_path, capsys):
    lines = [
        "FROM scratch AS tools",
        "COPY busybox /bin/sh",
        "FROM tools",
        "ARG TOKEN",
        "WORKDIR /app",
        'RUN --mount=type=cache,target=cache test -n "$TOKEN"',
        "RUN <<EOF\ntrue\nEOF",
    ]
    shutil.copy(shutil.which("busybox"), tmp_path)
    (tmp_path / "Dockerfile").write_text("\n".join(lines))
    step = "!Dockerfile { path: Dockerfile, args: { TOKEN: hunter2 } }"
    (tmp_path / "vagga.yaml").write_text(f"containers: {{ c: {{ setup: [{step}] }} }}")
    build_containers(tmp_path, ["c"], LinesDisplay(), ["_build"], {"c": "web"})
    shown = capsys.readouterr().out
    steps = [line for line in shown.splitlines() if line.startswith("build: web: Dock") and not line.endswith(" s)")]
    assert steps == [f"build: web: Dockerfile:{n} {line.splitlines()[0]}" for n, line in enumerate(lines, start=1)]
    assert "hunter2" not in shown and "STEP" not in shown


@pytest.fixture
def release(tmp_path):
    below = {"base": (), "code": (), "pg": (), "web.1": ("base", "code"), "job.1": ("base",), "db.1": ("pg",)}
    for name, layers in below.items():
        (tmp_path / name / "root").mkdir(parents=True)
        (tmp_path / name / "root" / LAYER_FILE).write_bytes(bytes(LayerFile(layers)))
        (tmp_path / name / "files").write_text(f"f 644 0:0 {1 if layers else 5 << 20} 0 {'0' * 64} - file\n")
    daemons = {
        "web": {"image": "web.1", "source": {"build": "."}},
        "worker": {"image": "job.1", "source": {"build": "."}},
        "db": {"image": "db.1", "source": {"image": "postgres:17"}},
    }
    spec = ReleaseSpec.read({"daemons": daemons, "commands": {"web-before-deploy": {"image": "web.1"}}})
    images = {name: tmp_path / name / "root" for name in ("web.1", "job.1", "db.1")}
    return BuiltRelease("shop", ProjectRole(image="web"), images["web.1"], "web.1", spec, other_images=images)


def test_a_layer_is_named_after_the_images_that_have_it(release):
    assert [describe_image(release, name) for name in ("pg", "db.1", "base", "code", "web.1")] == [
        "postgres:17",
        "postgres:17",
        "web, worker, layer 1 of 2",
        "web, layer 2 of 2",
        "web",
    ]


def test_an_upload_shows_the_progress_of_its_slowest_node(release, capsys):
    quiet = QuietDisplay(LinesDisplay())
    upload_display(quiet, release, "db.1").node("a", "sending", 100)  # too small to wait for
    display = upload_display(quiet, release, "pg")
    for update in [("a", "sending", 30), ("a", "sending", 40), ("a", "ready"), ("b", "sending", 80)]:
        display.node(*update)
    display.node("c", "sending", 60)
    display.node("c", "failed", error="the disk is full")
    assert capsys.readouterr().out.splitlines() == [
        "shop: uploading postgres:17 (5 MiB) to a: 25 %",
        "shop: uploading postgres:17 (5 MiB) to b: 75 %",
        "shop: uploading postgres:17 (5 MiB) to 2 nodes: 50 %",
        "c: failed: the disk is full",
    ]
