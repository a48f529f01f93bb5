"""Every env file and secret that a build would copy into an image is named before the build."""

import hashlib
import re
from pathlib import Path

import pytest

from manor.deploy.compose.compiler import compile_release
from manor.deploy.compose.parser.loader import Selection, load_project
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.compose.secret_files import check_built_image
from manor.deploy.compose.service import Target
from manor.deploy.compose.steps import CopyStep

COMPOSE = """
services:
  web: {build: ., secrets: [password]}
  db: {image: postgres, env_file: [conf/db.env], volumes: ["./conf:/conf:ro"]}
secrets: {password: {file: ./password.txt}}
"""
ALL = {".env", "staging.env", "conf/db.env", "password.txt"}


def compile_with(directory, dockerfile, ignored=""):
    (directory / "conf").mkdir()
    files = {"compose.yaml": COMPOSE, "Dockerfile": dockerfile, ".dockerignore": ignored, "conf/db.conf": ""}
    for name, text in (files | dict.fromkeys(ALL, "A=hunter2\n")).items():
        (directory / name).write_text(text)
    diagnostics = Diagnostics()
    project = load_project(directory, {}, Selection(name="shop", env_files=[Path("staging.env")]), diagnostics)
    return compile_release(project, Target(), diagnostics), "\n".join(map(str, diagnostics.warnings))


@pytest.mark.parametrize(
    ("dockerfile", "ignored", "copied"),
    [
        ("FROM a\nCOPY . .", "", ALL),
        ("FROM a\nCOPY . /app", ".env\n**/*.env\n", {"password.txt"}),
        ('FROM a\nADD --chown=1 ["conf", "/etc/app"]', "", {"conf/db.env"}),
        ("FROM a\ncopy app.py \\\n *.env ./", "", {".env", "staging.env"}),
        ("FROM a\nARG F=password.txt\nCOPY $F /", "", {"password.txt"}),
        ("FROM a\nCOPY src conf/db.conf /app/", "", set()),
        ("FROM a AS build\nCOPY . /src\nFROM b\nCOPY --from=build /src/dist /app", "", set()),
        ("FROM a AS build\nWORKDIR /src\nCOPY . .\nFROM b\nCOPY --from=build /src/conf /app", "", {"conf/db.env"}),
        ("FROM a AS build\nCOPY .env /src/\nFROM b\nCOPY --from=build /src/.env /", "", {".env"}),
        ("FROM a AS base\nCOPY . .\nFROM base", "", ALL),
    ],
)
def test_copied_secret_files_are_named(tmp_path, dockerfile, ignored, copied):
    _, warnings = compile_with(tmp_path, dockerfile, ignored)
    assert set(re.findall(r"copies (\S+) into the image", warnings)) == copied


@pytest.mark.parametrize(("last_step", "named"), [("RUN cp /src/.env /app", [".env"]), ("COPY .env /app", [])])
def test_a_copy_that_only_the_built_image_shows_is_named_then(tmp_path, last_step, named):
    compile_with(tmp_path, f"FROM a AS build\nCOPY . /src\nFROM a\n{last_step}")
    (tmp_path / ".env").write_bytes(b"B=1")
    index = tmp_path / "files"
    index.write_text(f"f 0644 0:0 3 1 {hashlib.sha256(b'B=1').hexdigest()} - app\n")
    project = load_project(tmp_path, {}, Selection(name="shop"), Diagnostics())
    warnings = check_built_image(project, project.spec.services["web"].build, [index])
    assert re.findall(r"a copy of (\S+),", "".join(warnings)) == named


def test_an_env_file_in_a_mounted_directory_is_encrypted(tmp_path):
    native, _ = compile_with(tmp_path, "FROM a")
    steps = native.containers["shop-db"].setup
    assert "!/db.env" in next(step for step in steps if isinstance(step, CopyStep)).rules
    assert "/conf/db.env: !SecretFile" in steps[-1].files["/config/service.yaml"]
