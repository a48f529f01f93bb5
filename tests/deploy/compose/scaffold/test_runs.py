"""What `manor init` writes is built on stand-in images, and served by `manor up`."""

import re
import subprocess
import urllib.error
import urllib.request

import pytest

from tests.deploy.compose.applications.images import docker_hub
from tests.deploy.compose.scaffold.base_images import publish
from tests.deploy.compose.scaffold.projects import PROJECTS, write_project
from tests.ports import free_port
from tests.vagga.conftest import project  # noqa: F401
from tests.vagga.projects import VAGGA

# ruff: noqa: F811


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.example  # installs packages from their indexes
@pytest.mark.parametrize("kind", PROJECTS)
def test_what_init_writes_runs_unchanged(project, kind):
    def manor(*words):
        options = {"cwd": project.root, "env": project.environment({"MANOR_BUILDER": "buildah"}), "text": True}
        done = subprocess.run([VAGGA.with_name("manor"), *words], capture_output=True, **options)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    write_project(project.root, PROJECTS[kind] | {".env": "PRIVATE=1\n"})
    if kind == "fastapi":
        subprocess.run([VAGGA.with_name("uv"), "lock"], cwd=project.root, check=True)
    manor("init")
    assert ("read_only" in (project.root / "compose.yaml").read_text()) == (kind not in ("vite", "static"))
    compose, port = project.root / "compose.yaml", free_port()
    compose.write_text(re.sub(r"- 80[08]0:", f"- {port}:", compose.read_text()))
    references = re.findall(r"(?:FROM|image:) (\S+)", (project.root / "Dockerfile").read_text() + compose.read_text())
    with docker_hub(project.home) as address:
        publish(project.home, address, references)
        try:
            assert not re.search("(?m)^(manor up: )?(hazard|warning): ", manor("up", "--wait"))
            assert b"hello" in urllib.request.urlopen(f"http://127.0.0.1:{port}/").read()
            assert "Read-only file system" not in manor("logs", "--local")
            for path in (".env", "compose.yaml", "Dockerfile") if kind == "static" else ():
                with pytest.raises(urllib.error.HTTPError, match="404"):
                    urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}")
        finally:
            manor("down", "--local", "-v", "--yes")
