"""`vagga _new` for common project shapes. In `make test-examples` each is also built and run, which takes minutes."""

import json
import subprocess

import pytest

from manor.config.dialect import VAGGA as DIALECT
from manor.config.loader import load
from manor.vagga.cli.scaffold import propose
from manor.vagga.project.loader import Config
from tests.vagga.projects import VAGGA
from tests.vagga.test_examples import serving

DJANGO = {
    "requirements.txt": "Django==5.2.*\n",
    "manage.py": """\
        import os
        from django.core.management import execute_from_command_line
        os.environ["DJANGO_SETTINGS_MODULE"] = "shop"
        execute_from_command_line()
    """,
    "shop.py": """\
        SECRET_KEY, DEBUG, ROOT_URLCONF = "x", True, "urls"
        DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
    """,
    "urls.py": "from django import http, urls\nurlpatterns = [urls.path('', lambda _: http.HttpResponse('hello'))]",
}
FASTAPI = {
    "pyproject.toml": """\
        [project]
        name = "api"
        version = "1"
        requires-python = ">=3.11"
        dependencies = ["fastapi", "uvicorn", "words"]
        [dependency-groups]
        dev = ["pytest"]
        [tool.uv]
        workspace.members = ["libs/*"]
        sources.words.workspace = true
    """,
    "libs/words/pyproject.toml": '[project]\nname = "words"\nversion = "1"\n[build-system]\nrequires = ["setuptools"]',
    "libs/words/words.py": "WORD = 'hello'",
    "app/__init__.py": "",
    "app/main.py": "import words\nfrom fastapi import FastAPI\napi = FastAPI()\napi.get('/')(lambda: words.WORD)",
    "tests/test_app.py": "from app import main\ndef test_it(): assert main.words.WORD == 'hello'",
}
MONOREPO = {
    "requirements.txt": "flask\npackages/words\n",
    "packages/words/pyproject.toml": '[project]\nname = "words"\nversion = "1"',
    "packages/words/src/words/__init__.py": "WORD = 'hello'",
    "services/web/app.py": "import flask, words\napp = flask.Flask(__name__)\napp.get('/')(lambda: words.WORD)",
    "tests/test_words.py": "import words\ndef test_it(): assert words.WORD == 'hello'",
}
NODE = {
    "package.json": json.dumps(
        {"workspaces": ["packages/*"], "scripts": {"run": "npm start -w web", "test": "semver 1.0.0"}}
    ),
    "packages/words/package.json": json.dumps(
        {"name": "@my/words", "version": "1.0.0", "dependencies": {"semver": "7"}}
    ),
    "packages/words/index.js": "module.exports = require('semver').valid('1.0.0') && 'hello'",
    "packages/web/package.json": json.dumps(
        {"name": "web", "scripts": {"start": "node main.mjs"}, "dependencies": {"@my/words": "*"}}
    ),
    "packages/web/main.mjs": """\
        import http from "http"; import word from "@my/words"
        http.createServer((_, response) => response.end(word)).listen(8000)
    """,
}
GO = {
    "go.mod": "module example.invalid/app\n\ngo 1.22\n\nrequire github.com/google/uuid v1.6.0\n",
    "go.sum": """\
        github.com/google/uuid v1.6.0 h1:NIvaJDMOsjHA8n1jAhLSgzrAzy1Hgr+hNrb57e+94F0=
        github.com/google/uuid v1.6.0/go.mod h1:TIyPZe4MgqvfeYDBFedMoGGpEw/LqOeaOT+nhxU+yHo=
    """,
    "cmd/app/main.go": """\
        package main
        import "github.com/google/uuid"
        func main() { println("hello", uuid.Nil.String()) }
    """,
}


@pytest.mark.parametrize(
    ("files", "first_step", "command", "run", "directory"),
    [
        (DJANGO, "Debian bookworm", "manage", "manage.py", None),
        (DJANGO | {"requirements.txt": "django>=6.0"}, "Debian trixie", "test", "manage.py test", None),
        (DJANGO | {"Dockerfile": "FROM a"}, "Dockerfile Dockerfile", "run", "$image", None),
        (FASTAPI, "Debian bookworm", "run", "app.main:api", None),
        (FASTAPI | {"uv.lock": 'requires-python = "==3.12.*"'}, "Image docker://python:3.12", "test", "pytest", None),
        (MONOREPO, "Debian bookworm", "run", "--app app", "services/web"),
        (NODE, "Debian trixie", "web-start", "node main.mjs", "packages/web"),
        ({"package.json": '{"engines": {"node": ">=22.1"}}'}, "Image docker://node:22", "node", "node", None),
        (GO, "Debian trixie", "run", "./cmd/app", None),
    ],
)
def test_the_shape_is_detected(project, files, first_step, command, run, directory):
    for name, text in files.items():
        project.write(name, text)
    config = load(propose(project.root)[0].encode(), "vagga.yaml", Config, DIALECT).value
    found = config.commands[command]
    assert (config.containers[found.container].setup[0].title, found.work_dir) == (first_step, directory)
    assert run in found.run


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.example  # installs five toolchains
@pytest.mark.parametrize(
    ("container", "files", "port"),
    [
        ("fastapi", FASTAPI, 8000),
        ("go", GO, 0),
        ("node", NODE, 8000),
        ("flask", MONOREPO, 5000),
        ("django", DJANGO, 8000),
    ],
)
def test_the_generated_file_builds_and_runs_unchanged(project, container, files, port):
    for name, text in files.items():
        project.write(name, text)
    if files is FASTAPI:
        subprocess.run([VAGGA.with_name("uv"), "lock"], cwd=project.root, check=True)
    project.out("_new")
    project.out("-q", "test")
    if port:
        with serving(project, "run", port, container) as page:
            assert page.strip('"') == "hello"
    else:
        assert project.run("--no-net", "run").stderr.startswith(b"hello 00000000-")
    assert project.out("_build", "--explain", container) == f"{container}: up to date\n"
