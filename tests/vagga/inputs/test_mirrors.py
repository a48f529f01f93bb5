"""Pushing to and pulling from a real registry, and building with only mirrors reachable."""

from __future__ import annotations

import contextlib
import hashlib
import http.server
import io
import json
import shutil
import socket
import subprocess
import tarfile
import threading
import urllib.error
import urllib.request
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from manor.host.kernel import namespaces
from tests.vagga.projects import ProjectFolder, shared_cache
from tests.waiting import wait_until

Tiny = Callable[..., ProjectFolder]

pytestmark = pytest.mark.system

DEBIAN: Final = "http://deb.debian.org"


@contextlib.contextmanager
def registry(storage: Path, project: ProjectFolder) -> Iterator[str]:
    """Debian's `docker-registry` on loopback, where the project's vagga runs; its address."""
    address = "127.0.0.1:5000"
    config = storage / "config.yml"
    config.write_text(
        json.dumps(
            {
                "version": 0.1,
                "log": {"level": "error"},
                "storage": {"filesystem": {"rootdirectory": f"{storage}/data"}},
                "http": {"addr": address},
            }
        )
    )
    words = ["docker-registry", "serve", str(config)]
    with project.in_network(lambda: subprocess.Popen(words, stderr=subprocess.DEVNULL)) as process:
        try:
            wait_until(lambda: project.answers(5000))
            yield address
        finally:
            process.kill()


def entries(project: ProjectFolder, name: str) -> list[list[str]]:
    """What an image's `files` says, but for times."""
    lines = (project.image(name).parent / "files").read_text().splitlines()
    return [[field for number, field in enumerate(line.split()) if number != 4] for line in lines]


@pytest.mark.slow
def test_an_image_comes_back_from_the_registry_it_was_pushed_to(tiny: Tiny, own_network: int, tmp_path: Path) -> None:
    project = tiny()
    project.network, project.settings = own_network, "{}"  # a shared cache would know this address from other runs
    with registry(tmp_path, project) as address:
        reference = f"docker://{address}/team/base:1"
        again = f"again: {{ setup: [!Image '{reference}'] }}"
        more = "- !Sh 'ln /bin/sh /bin/again; ln -s sh /bin/link; chown 3:4 /bin/cat; chmod 4755 /bin/ls'"
        tiny(steps=more, containers=again)
        trusted = project.home / ".config/containers/registries.conf"
        trusted.parent.mkdir(parents=True)
        trusted.write_text(f'[[registry]]\nlocation = "{address}"\ninsecure = true\n')
        result = project.run("_build", "again")
        assert result.returncode == 121
        assert "manifest unknown" in result.stderr.decode() and "level=" not in result.stderr.decode()
        project.out("_push_image", "--to", reference, "tiny")
        project.out("_build", "again")
        first = entries(project, "tiny")
        assert entries(project, "again") == first and len(first) > 20

        tiny(steps=f"{more}\n- !Text {{ /newer: x }}", containers=again)
        project.out("_push_image", "--to", reference, "tiny")
        project.out("_build", "--force", "again")
        assert entries(project, "again") == first
        project.out("_build", "--refresh", "again")
        assert entries(project, "again") == entries(project, "tiny") != first


class Mirrors(http.server.ThreadingHTTPServer):
    """Debian, a Python index and an npm registry, at port 80 of a network that has nothing else.

    Debian's files come from its own mirror, once; what never changes is kept between runs. The packages of the other
    two are made here.
    """

    def __init__(self, network: int, directory: Path) -> None:
        kept = shared_cache() / "mirror"

        class Handler(http.server.SimpleHTTPRequestHandler):
            def __init__(self, *args: Any) -> None:
                super().__init__(*args, directory=str(directory))

            def log_message(self, *args: object) -> None:
                pass

            def translate_path(self, path: str) -> str:
                if not path.startswith("/debian/"):
                    return super().translate_path(path)
                place = (kept if "/pool/" in path or "/by-hash/" in path else directory) / path.lstrip("/")
                if not place.exists():
                    place.parent.mkdir(parents=True, exist_ok=True)
                    unfinished = place.with_name(f"{place.name}.{threading.get_ident()}")
                    with (
                        contextlib.suppress(urllib.error.HTTPError),
                        urllib.request.urlopen(DEBIAN + path, timeout=60) as answer,
                        open(unfinished, "wb") as file,
                    ):
                        shutil.copyfileobj(answer, file)
                        unfinished.rename(place)
                return str(place)

        super().__init__(("127.0.0.1", 80), Handler, bind_and_activate=False)
        self.socket.close()
        self.socket = namespaces.in_network_namespace(network, lambda: socket.create_server(("127.0.0.1", 80)))


@pytest.fixture
def lonely_network(own_network: int, tmp_path: Path) -> Iterator[int]:
    """A network with nothing but the mirrors of `tmp_path`."""
    with Mirrors(own_network, tmp_path) as mirrors:
        thread = threading.Thread(target=mirrors.serve_forever)
        thread.start()
        yield own_network
        mirrors.shutdown()
        thread.join()


def make_python_package(index: Path) -> None:
    """A wheel, and the page that names it. Source: PEP 427, PEP 503."""
    place = index / "simple/manor-example"
    place.mkdir(parents=True)
    wheel, about = "manor_example-1.0-py3-none-any.whl", "manor_example-1.0.dist-info"
    with zipfile.ZipFile(place / wheel, "w") as archive:
        archive.writestr("manor_example.py", "answer = 42\n")
        archive.writestr(f"{about}/METADATA", "Metadata-Version: 2.1\nName: manor-example\nVersion: 1.0\n")
        archive.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr(f"{about}/RECORD", "".join(f"{name},,\n" for name in (*archive.namelist(), f"{about}/RECORD")))
    (place / "index.html").write_text(f'<a href="{wheel}">{wheel}</a>')


def make_node_package(registry: Path) -> None:
    """A package, and the document that names its versions."""
    described = {"name": "manor-example", "version": "1.0.0", "bin": "run.js"}
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, text in (("package.json", json.dumps(described)), ("run.js", "#!/usr/bin/node\nconsole.log(42)\n")):
            entry = tarfile.TarInfo(f"package/{name}")
            entry.size, entry.mode = len(text), 0o755
            archive.addfile(entry, io.BytesIO(text.encode()))
    (registry / "files").mkdir(parents=True)
    (registry / "files/example.tgz").write_bytes(packed.getvalue())
    source = {
        "tarball": "http://127.0.0.1/npm/files/example.tgz",
        "shasum": hashlib.sha1(packed.getvalue()).hexdigest(),
    }
    versions = {"1.0.0": {**described, "dist": source}}
    document = {"name": "manor-example", "dist-tags": {"latest": "1.0.0"}, "versions": versions}
    (registry / "manor-example").write_text(json.dumps(document))


@pytest.mark.slow
@pytest.mark.example
@pytest.mark.longest
@pytest.mark.timeout(1200)
def test_with_mirrors_a_build_reaches_nothing_else(
    project: ProjectFolder, lonely_network: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_python_package(tmp_path / "pypi")
    make_node_package(tmp_path / "npm")
    project.settings = "{}"
    project.write(
        ".vagga.settings.yaml",
        """\
        debian-mirror: http://127.0.0.1/debian
        pypi-index: http://127.0.0.1/pypi/simple
        npm-registry: http://127.0.0.1/npm
        """,
    )
    project.config("""\
        containers:
          c: { setup: [!Debian bookworm, !Install [bc], !Py3Install [manor-example], !NpmInstall [manor-example]] }
        commands:
          answers: !Command
            container: c
            run: 'echo 6*7 | bc; python3 -c "import manor_example; print(manor_example.answer)"; manor-example'
    """)
    project.network = lonely_network
    assert project.out("answers") == "42\n42\n42\n"
