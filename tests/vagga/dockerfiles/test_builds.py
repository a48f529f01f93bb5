"""buildah builds what Docker builds. `make test-targets` also tries the version of Debian 13."""

import json
import shutil

import pytest

from manor.vagga.image_store.buildah_history import BUILDS_KEPT, BUILDS_MAX
from manor.vagga.image_store.buildah_storage import COMMITTED
from manor.vagga.image_store.oci_layout import BLOBS
from manor.vagga.image_store.platforms import host_architecture
from manor.vagga.image_store.sparse import size_of
from tests.vagga.dockerfiles.project import ARGUMENTS, RECORDING, observations, with_archive_owners, write_project
from tests.vagga.oci_images import layer, write_layout

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]


def test_files_owners_modes_and_settings_are_those_of_the_recording(build):
    root = build(args=ARGUMENTS | {"BASE": "oci:base"})
    config = json.loads((root.parent / "meta.json").read_text())["state"]["tools"]["image"]
    expected = with_archive_owners(json.loads(RECORDING.read_text())["observations"])
    assert observations((root / "observed").read_text(), config) == expected


def test_flags_that_are_newer_than_the_recorded_engine_follow_a_changed_context(build, project):
    text = """\
        FROM scratch
        ARG MODE=640
        COPY --parents tree/**/*.md ./one.txt /parents/
        COPY --parents tree/./sub /pivot
        COPY --exclude=sub --exclude=.* --exclude=e* tree /exclude
        COPY --chmod=u+x,go= one.txt /symbolic
        COPY --chmod=$MODE one.txt /variable
    """
    root = build(text=text)
    files = {str(path.relative_to(root)): path.stat().st_mode & 0o777 for path in root.rglob("*") if path.is_file()}
    assert {name: mode for name, mode in files.items() if not name.startswith(("etc/", "config/"))} == {
        "parents/tree/sub/b.md": 0o644,
        "parents/one.txt": 0o644,
        "pivot/sub/b.md": 0o644,
        "exclude/a.txt": 0o644,
        "exclude/link": 0o644,
        "symbolic": 0o700,
        "variable": 0o640,
    }
    project.write("app/tree/sub/b.md", "changed")
    assert (build(text=text) / "pivot/sub/b.md").read_text() == "changed"


def test_a_stage_on_the_builders_platform_knows_the_targets(build):
    other = "amd64" if host_architecture() == "arm64" else "arm64"
    text = """\
        FROM --platform=$BUILDPLATFORM oci:base AS build
        ARG TARGETARCH TARGETPLATFORM BUILDARCH
        RUN echo $TARGETARCH $TARGETPLATFORM $BUILDARCH > /result
        FROM scratch
        COPY --from=build /result /result
    """
    root = build(text=text, architecture=other)
    assert (root / "result").read_text() == f"{other} linux/{other} {host_architecture()}\n"
    for architecture in (host_architecture(), other):  # the import refuses a cached image of the wrong one
        build(text="FROM scratch\nCOPY one.txt /\n", architecture=architecture)


def test_old_steps_are_deleted_while_those_of_every_current_stage_stay_cached(build, project):
    text = """\
        FROM oci:base AS slow
        RUN cat /proc/sys/kernel/random/uuid > /once
        FROM oci:v{}
        COPY --from=slow /once /once
        COPY --from=extra a.txt /
    """
    results, counts = set(), []
    for number in range(BUILDS_MAX + 2):
        project.write("extra/a.txt", str(number))
        write_layout(project.root / f"v{number}", [layer(f"base{number}")])
        root = build(text=text.format(number), contexts={"extra": "extra"})
        assert (root / "a.txt").read_text() == str(number)
        results.add((root / "once").read_text())
        [layers] = project.root.glob(".vagga/.cache/buildah/*/data/storage/overlay")
        counts.append(len(list(layers.glob("*/diff/a.txt"))))
    assert len(results) == 1
    assert len(list(layers.glob("*/diff/base?"))) == BUILDS_KEPT + 1
    assert counts == [*range(1, BUILDS_MAX + 1), BUILDS_KEPT, BUILDS_KEPT + 1]


@pytest.mark.parametrize(("command", "succeeds"), [("true", True), ("false", False)])
def test_a_cache_above_the_limit_is_emptied_after_the_build(project, command, succeeds):
    write_project(project.root)
    project.settings = "{ layers-max-size: 100ki }"
    step = {"context": "app", "text": f"FROM oci:base\nRUN {command}\n"}
    project.config(f"containers: {{ c: {{ setup: [!Dockerfile {json.dumps(step)}] }} }}")
    result = project.run("_build", "c")
    assert (result.returncode == 0) == succeeds and b"STEP 1" in result.stderr
    [stamp] = project.root.glob(".vagga/.cache/buildah/*/measured")
    assert size_of(stamp.parent) < 1000
    assert not succeeds or (project.image("c") / "bin/busybox").stat().st_size > 100_000


def test_a_mount_leaves_the_files_that_it_covered(build):
    text = """\
        FROM oci:base
        COPY tree /app
        RUN --mount=source=two.txt,target=/app/a.txt ["busybox", "grep", "two", "/app/a.txt"]
        RUN --mount=source=one.txt,target=/app/a.txt --mount=type=cache,target=/app/sub cat /app/a.txt > /seen
    """
    root = build(text=text)
    contents = [(root / name).read_text() for name in ("seen", "app/a.txt", "app/sub/b.md")]
    assert contents == ["one.txt\n", "tree/a.txt\n", "tree/sub/b.md\n"]
    assert not list(root.glob(".vagga*"))


def test_committed_layers_equal_those_assembled_from_the_storage(build, project):
    text = """\
        FROM oci:base AS build
        COPY tree /app
        RUN env > /app/environment && busybox ln /app/a.txt /app/hard
        FROM oci:base
        COPY --from=build --chown=app /app /app
        RUN busybox rm /app/sub/b.md
    """
    root = build(text=text)
    assert "GOGC" not in (root / "app/environment").read_text()
    [cache] = project.root.glob(".vagga/.cache/buildah/*/data")
    assert not (cache / COMMITTED).exists()

    def exported():
        return {blob.name: blob.read_bytes() for blob in (cache / "export" / BLOBS).iterdir()}

    committed = exported()
    shutil.rmtree(cache / "export")
    build(text=f"{text}# every step is cached, so buildah commits nothing\n")
    assert exported() == committed and len(committed) >= 4


def test_holes_take_no_space_in_the_image_or_any_cache(build, project):
    text = "FROM oci:base\nRUN echo head > /lastlog && busybox truncate -s 32M /lastlog\n"
    assert (build(text=text) / "lastlog").read_bytes() == b"head\n".ljust(32 << 20, b"\0")
    large = [path for path in project.root.glob(".vagga/.*/**/*") if path.lstat().st_size >= 32 << 20]
    assert {"storage", "export", ".layers"} <= {part for path in large for part in path.parts}
    assert [path for path in large if path.stat().st_blocks * 512 > 1 << 20] == []
