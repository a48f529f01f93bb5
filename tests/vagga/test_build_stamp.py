"""A deployment starts no vagga while its stamp holds, and the stamp covers all that vagga looks at."""

import marshal
import os
import re
import shutil
import subprocess
import sys
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from manor.deploy.deployment.assemble import build_images
from manor.image_delivery.progress import QuietDisplay
from manor.vagga import build_stamp, standby
from tests.vagga.dockerfiles.project import serve, write_project

pytestmark = pytest.mark.system

CONFIG = """
containers:
  base: { setup: [!Dockerfile { context: app, contexts: { more: way/more } }], layered: true }
  web: { setup: [!Container base, !Copy { source: /work/site, path: /site }, !Text { /config/a: "" }], layered: true }
"""


@pytest.fixture
def starts_vagga(project, monkeypatch):
    """Build a project, and return a function that does so again and tells whether that has started vagga."""
    write_project(project.root)
    project.write("app/Dockerfile", "FROM oci:base\nCOPY . /app")
    project.write("site/index.html", "")
    project.write("first/more/a", "")
    project.write("second/more/b", "")
    (project.root / "way").symlink_to("first")
    project.config(CONFIG)
    project.settings = "{}"
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    for name, value in project.environment().items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(build_images, "_vagga", find_program := Mock(wraps=build_images._vagga))

    def starts_vagga(*options):
        find_program.reset_mock()
        build_images.build_containers(project.root, ["web"], QuietDisplay(Mock()), ["_build", "--layered", *options])
        for thread in threading.enumerate():
            if thread.name == "vagga-output":
                thread.join()
        return find_program.called

    monkeypatch.setenv("PYTEST_CURRENT_TEST", os.environ["PYTEST_CURRENT_TEST"].replace("(setup)", "(call)"))
    assert starts_vagga()
    return starts_vagga


def test_each_kind_of_input_starts_vagga_once(project, starts_vagga, monkeypatch):
    def edit_in_place():
        before = (file := project.root / "app/one.txt").stat()
        file.write_text("ONE.TXT\n")
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))

    def turn_symlink():
        (project.root / "way").unlink()
        (project.root / "way").symlink_to("second")

    changes = {
        "content": edit_in_place,
        "a new file": lambda: project.write("app/tree/empty/new", ""),
        "a mode": lambda: (project.root / "site/index.html").chmod(0o755),
        "an optional file": lambda: project.write("app/Dockerfile.dockerignore", "tree"),
        "a symlink": turn_symlink,
        "the config": lambda: project.config(CONFIG.replace("/config/a", "/config/b")),
        "the settings": lambda: project.write(f"{project.home}/.config/vagga/settings.yaml", "{}"),
        "the environment": lambda: monkeypatch.setenv("ANY", "1"),
        "the image": lambda: shutil.rmtree(project.image("web").parent),
        "its link": lambda: (project.root / ".vagga/web").unlink(),
    }
    assert not starts_vagga()
    for name, change in changes.items():
        change()
        assert [starts_vagga(), starts_vagga()] == [True, False], name
    project.write("app/tree/a.txt", "ignored")
    assert not starts_vagga()
    assert [starts_vagga("--refresh"), starts_vagga("--refresh")] == [True, True]


def test_a_stamp_counts_as_a_use_of_the_images_and_a_damaged_one_is_ignored(project, starts_vagga):
    os.utime(last_use := project.image("web").parent / "last_use", (1, 1))
    assert not starts_vagga()
    assert last_use.stat().st_mtime > 1
    (stamp,) = project.home.glob(".cache/vagga/stamps/*")
    stamp.write_bytes(stamp.read_bytes()[:100])
    assert starts_vagga()


def test_a_build_that_may_download_has_no_stamp(project, starts_vagga):
    with serve(project.root / "site") as url:
        project.write("app/Dockerfile", f"FROM oci:base\nADD {url}/index.html /")
        assert [starts_vagga(), starts_vagga()] == [True, True]


def test_no_process_stands_by_unless_a_file_beside_the_project_is_newer(project, starts_vagga, monkeypatch):
    monkeypatch.chdir(project.root / "site")
    project.write("compose.yaml", "")
    assert starts_vagga()
    with standby.standing_by():
        assert standby.run_in_standby(".", []) is None
    project.write("compose.yaml", "services: {}")
    assert not build_stamp.is_probably_current()


@pytest.mark.parametrize("reading", ["open('unlisted').read()", "os.listdir('.')", "os.system('true')"])
def test_a_read_that_nothing_reports_is_an_input(tmp_path, monkeypatch, reading):
    (tmp_path / "root").mkdir()
    (unlisted := tmp_path / "root/unlisted").write_text("1")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    program = f"import os, {build_stamp.__name__} as s; s.write_stamp('.', 'request', lambda: [{reading}] and {{}})"
    subprocess.run([sys.executable, "-c", program], cwd=unlisted.parent, check=True)
    assert build_stamp.use_stamp(unlisted.parent, "request") == ("system" not in reading)
    unlisted.unlink()
    assert not build_stamp.use_stamp(unlisted.parent, "request")


def test_the_stamp_covers_the_calls_that_have_no_audit_event(project, starts_vagga):
    program = """if True:
        import os, sys
        from manor.vagga.cli.main import main
        def reporting(call):
            return lambda path, *rest, **options: print(path, file=sys.stderr) or call(path, *rest, **options)
        for name in ("stat", "lstat", "readlink", "access"):
            setattr(os, name, reporting(getattr(os, name)))
        sys.exit(main(["_build", "--layered", "--explain", "web"]))
    """
    result = subprocess.run([sys.executable, "-c", program], cwd=project.root, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    (stamp,) = project.home.glob(".cache/vagga/stamps/*")
    stamped = {Path(path) for path, _ in marshal.loads(stamp.read_bytes())[1]}
    unrelated = re.compile("[^/]|/proc/self/fd/|.*/locale")  # descriptors, and argparse's translations
    examined = {Path(line) for line in result.stderr.splitlines() if not unrelated.match(line)}
    assert project.root / "way" in examined
    # A directory's state tells which entries it has, and a path's state tells that its parents are there.
    covered = stamped | {parent for path in stamped for parent in path.parents}
    assert {path for path in examined - covered if path.parent not in stamped} == set()
