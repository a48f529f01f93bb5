"""`manor deploy` says which env files it reads."""

from types import SimpleNamespace

import pytest

from manor.cli import deploy
from manor.compose.parser.loader import Selection, load_project
from manor.compose.parser.model import Diagnostics

READS = "staging: variables are read from "


@pytest.mark.parametrize(
    ("given", "is_first", "expected"),
    [
        ([], True, f"warning: {READS}.env, web.env; if `.env` belongs to another environment, pass --env-file"),
        ([], False, f"{READS}.env, web.env"),
        (["staging.env"], True, f"{READS}staging.env, web.env"),
    ],
)
def test_the_env_files_are_named(tmp_path, monkeypatch, given, is_first, expected):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text("services: {web: {image: x, env_file: web.env}}")
    for name in (".env", "staging.env", "web.env"):
        (tmp_path / name).write_text("A=secret")
    project = load_project(tmp_path, {}, Selection(name="staging", env_files=given), Diagnostics())
    lines = []
    options = SimpleNamespace(project_name="staging", env_file=given)
    deploy._report_env_files(options, project, SimpleNamespace(say=lines.append), is_first=is_first)
    assert lines == [expected]
