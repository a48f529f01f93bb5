"""buildah's cache keeps what the next build can reuse, within its limit, and nothing else."""

import json
import signal
import subprocess

import pytest

from manor.vagga.errors import PreparationError
from manor.vagga.image_store.buildah_history import VARIANTS_MAX, forget_old_builds, record_build
from manor.vagga.image_store.buildah_storage import Sweep
from manor.vagga.image_store.store import LAST_USE, locked

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]

MIB = 1 << 20


def cache_of(project):
    [cache] = project.root.glob(".vagga/.cache/buildah/*/data")
    return cache


def stored_versions(project):
    """Return the first character of each /version in buildah's layers and containers."""
    return sorted(path.read_text()[0] for path in cache_of(project).glob("storage/overlay/*/diff/version"))


@pytest.mark.parametrize(("number", "mount"), [(signal.SIGKILL, ""), (signal.SIGINT, "--mount=type=secret,id=token")])
def test_the_remains_of_an_interrupted_build_are_deleted(build, project, number, mount):
    if not mount:
        project.settings = "{}"  # with secrets, buildah's records of containers are lost with the sandbox
    text = f"""\
        FROM oci:base
        RUN --mount=type=cache,target=/c cat /proc/sys/kernel/random/uuid > /once; cp /once /c/
        COPY script.sh /
        RUN --mount=type=cache,target=/c {mount} sh /script.sh
    """
    project.write("app/script.sh", "echo 1 > /version")
    once = (build(text=text) / "once").read_text()
    cache = cache_of(project)

    def interrupt(version):
        project.write("app/script.sh", f"echo {version} > /version; echo the version is written; busybox sleep 600")
        with project.start("_build", "c", stderr=subprocess.PIPE) as process:
            assert any(b"is written" in line for line in process.stderr)
            project.out("_clean", "--unused")
            assert stored_versions(project) == ["1", version], "a running build keeps its container"
            process.send_signal(number)
        with locked(cache.with_name(LAST_USE)):
            (cache / "tmp/buildah1234").mkdir()  # as during a commit; the build has deleted the previous one

    interrupt("2")
    interrupt("3")
    project.out("_clean", "--unused")
    assert stored_versions(project) == ["1"]
    assert [path for path in cache.glob("tmp/*") if "cache" not in path.name] == []
    project.write("app/script.sh", "cp /c/once /mounted")
    root = build(text=text)
    assert (root / "once").read_text() == (root / "mounted").read_text() == once


def test_the_limit_and_clean_leave_the_last_build(build, project):
    def build_version(version):
        project.write("app/version", version * MIB)
        assert (build(text="FROM scratch\nCOPY version /\n") / "version").read_text() == version * MIB
        return stored_versions(project)

    project.settings = "{ layers-max-size: 3500ki }"  # two layers and the exported one
    assert [build_version(version) for version in "1234"] == [["1"], ["1", "2"], ["3"], ["3", "4"]]
    planned = json.loads(project.out("_clean", "--unused", "--dry-run", "--json"))
    assert sum(removal["size"] for removal in planned if "/buildah/" in removal["path"]) // MIB == 1
    assert stored_versions(project) == ["3", "4"]
    project.out("_clean", "--unused")
    assert stored_versions(project) == ["4"]
    (cache_of(project) / "storage/overlay-layers/layers.json").write_text("[{")
    assert build_version("5") == ["5"]


def test_large_steps_stay_only_for_the_last_build_and_the_last_failure(build, project):
    def attempt(version, size, last_command):
        step = f"echo {version} > /version && busybox truncate -s {size} /large"
        build(
            text=f"FROM oci:base AS build\nRUN {step}\nRUN {last_command}\nFROM scratch\nCOPY --from=build /version /\n"
        )

    attempt(1, "1M", "true")
    for version in "23":
        with pytest.raises(AssertionError, match="buildah failed"):
            attempt(version, "129M", "exit 1")
        assert stored_versions(project) == ["1", "1", version]
    attempt(4, "1M", "true")
    assert stored_versions(project) == ["4", "4"]


def test_the_container_that_was_built_longest_ago_loses_its_steps(tmp_path):
    cache = tmp_path / "data"
    names = [str(number) for number in range(VARIANTS_MAX + 1)]
    (cache / "storage/overlay-images").mkdir(parents=True)
    (cache / "storage/overlay-images/images.json").write_text(json.dumps([{"id": name} for name in names]))
    for name in (*names, "0"):
        record_build(cache, "target", [name], owner=name)
    assert forget_old_builds(cache) == ["1"]


def test_a_sweep_does_not_follow_a_symlink(tmp_path):
    (tmp_path / "cache").mkdir()
    (tmp_path / "cache/tmp").symlink_to(tmp_path)
    with pytest.raises(PreparationError, match="tmp is a link"):
        Sweep(tmp_path / "cache")
