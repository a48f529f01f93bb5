"""Build and run the projects in `examples/` from a fresh copy."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from manor.host.kernel import namespaces
from tests.vagga.projects import ProjectFolder, own_project
from tests.waiting import wait_until

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"

pytestmark = [
    pytest.mark.system,
    pytest.mark.slow,
    pytest.mark.example,
    pytest.mark.longest,
    pytest.mark.alone("debian"),
    pytest.mark.timeout(1200),
]


@pytest.fixture(scope="module")
def place() -> Iterator[ProjectFolder]:
    """All examples side by side, so that they share layers."""
    with own_project() as made:
        storage = made.home / "storage"
        storage.mkdir()
        made.settings = made.settings[:-1] + f", storage-dir: {storage} }}"
        yield made


def clone(place: ProjectFolder, name: str) -> ProjectFolder:
    root = place.root / name
    shutil.copytree(EXAMPLES / name, root, ignore=shutil.ignore_patterns(".vagga", "__pycache__", "*.sqlite3"))
    return ProjectFolder(root, place.home, place.settings)


@contextlib.contextmanager
def serving(project: ProjectFolder, command: str, port: int, *containers: str) -> Iterator[str]:
    """What the command serves at `/`.

    It runs in a network of its own, since its port may be taken outside; so its containers are built before.
    """
    project.out("_build", *containers)
    words = ["unshare", "--net", "sh", "-c", 'ip link set lo up; exec "$@"', "sh", *project.words(command)]
    with subprocess.Popen(words, cwd=project.root, env=project.environment()) as process:
        shown: list[str] = []
        network = Path(f"/proc/{process.pid}/ns/net")

        def ask() -> str:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=10) as answer:
                return str(answer.read().decode())

        def answers() -> bool:
            assert process.poll() is None
            if network.samefile("/proc/self/ns/net"):
                return False  # not gone there yet: here, somebody else may have that port
            try:
                shown.append(namespaces.in_network_namespace(str(network), ask))
            except urllib.error.HTTPError:
                raise  # it answers, and will not get better
            except OSError:
                return False
            return True

        try:
            wait_until(answers, within_s=300)
            yield shown[0]
        finally:
            process.terminate()


def test_flask_with_redis_and_a_worker(place: ProjectFolder) -> None:
    project = clone(place, "flask")
    assert "1 passed" in project.out("test")
    with serving(project, "run", 5000, "notes", "redis") as page:
        assert "<h1>Notes</h1>" in page


def test_a_c_program_without_its_compiler(place: ProjectFolder) -> None:
    project = clone(place, "c")
    assert project.out("test").endswith("fine\n")
    assert "README.md: " in project.out("squeeze", "README.md")
    assert not (project.image("squeeze") / "usr/bin/gcc").exists()


def test_a_register_that_survives_a_cut(place: ProjectFolder) -> None:
    assert "the register has kept its word\n" in clone(place, "register").out("test")


def test_a_front_end_is_bundled_by_node_and_served_without_it(place: ProjectFolder) -> None:
    project = clone(place, "frontend")
    assert "# pass 1" in project.out("test")
    modules = {path.name for path in (project.image("node") / "usr/lib/node_modules").iterdir() if path.name[0] != "."}
    assert modules == {"esbuild", "@esbuild"} and (project.image("node") / "usr/bin/esbuild").exists()
    assert (project.image("node") / "usr/bin/node").exists() and not (project.image("node") / "usr/bin/npm").exists()
    with serving(project, "try-deploy", 8080, "served") as page:
        assert "How long ago?" in page
    assert not (project.image("served") / "usr/bin/node").exists()


def test_the_guest_book_with_its_two_databases(place: ProjectFolder) -> None:
    project = clone(place, "django")
    (project.root / "lib/manor").mkdir(parents=True, exist_ok=True)
    result = project.run("test")
    assert result.returncode == 0 and b"OK" in result.stderr
    with serving(project, "run", 8000, "django") as page:
        assert "<form" in page
    with serving(project, "with-postgres", 8000, "django", "postgres") as page:
        assert "<form" in page
    with serving(project, "try-deploy", 8000, "deploy") as page:
        assert "<html" in page or "<form" in page
    image = project.image("deploy")
    assert (image / "config/web.yaml").exists() and list((image / "work").iterdir()) == []
    assert (image / "srv/static").is_dir() and not (image / "usr/bin/gcc").exists()
