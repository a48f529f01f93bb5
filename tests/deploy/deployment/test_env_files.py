"""`manor deploy` says which env files it reads, and which secrets a second environment takes from the first."""

import os
import re
from pathlib import Path

import pytest

from manor.deploy.compose.parser.loader import Selection, load_project
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.deployment.assemble.compose_checks import check_env_files
from manor.deploy.deployment.findings import Review
from manor.deploy.deployment.manifest import Target
from manor.deploy.deployment.options import DeployOptions
from manor.deploy.deployment.release import DeployFailed


@pytest.fixture(autouse=True)
def checkout(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in (".env", "web.env", "key.txt"):
        Path(name).write_text("KEY=live")
    Path("staging.env").write_text("KEY=sandbox\nSECRETS_FILE=staging.env")


def review(keys, name="staging", given=("staging.env",), deployed=(), targets=()):
    """Return what a deployment prints, and whether it stops."""
    secrets = "secrets: {key: {file: key.txt}}" if "secrets" in keys else ""
    Path("compose.yaml").write_text(f"name: shop\nservices: {{web: {{image: x, {keys}}}}}\n{secrets}")
    files = list(map(Path, given))
    project = load_project(Path.cwd(), os.environ, Selection(name=name, env_files=files), Diagnostics())
    options = DeployOptions(project_name=name, env_file=files, targets=targets)
    lines = []
    review = Review(lines.append)
    review.report(check_env_files(project, options, deployed))
    try:
        review.confirm()
    except DeployFailed:
        return lines, True
    return lines, False


@pytest.mark.parametrize(
    ("keys", "how", "shared", "stops"),
    [
        ("env_file: .env", {}, ".env", True),
        ("env_file: ./.env", {"deployed": ["staging"]}, ".env", True),
        ("env_file: .env", {"name": None}, ".env", True),
        ("env_file: .env", {"name": None, "deployed": ["shop"]}, ".env", False),
        ("env_file: web.env, secrets: [key]", {"deployed": ["shop", "staging"]}, "key.txt, web.env", True),
        ("env_file: web.env", {}, "web.env", False),
        ("hostname: '${UNSET:?}'", {"given": [], "deployed": ["shop"]}, ".env", True),
        ("", {"given": []}, ".env", False),
        ("env_file: web.env", {"deployed": ["live"], "targets": [Target(project="live")]}, "web.env", True),
    ],
)
def test_shared_secrets_are_named(keys, how, shared, stops):
    (_, warning), has_stopped = review(keys, **how)
    assert warning.startswith("hazard: " if stops else "warning: ") and f", from {shared}. " in warning
    assert has_stopped == stops


@pytest.mark.parametrize(
    ("keys", "how", "read"),
    [
        ("env_file: '${SECRETS_FILE:-.env}'", {"deployed": ["shop"]}, "staging.env"),
        ("env_file: web.env", {"given": ["web.env", "staging.env"], "deployed": ["shop"]}, "web.env, staging.env"),
        ("env_file: web.env", {"given": [], "deployed": ["staging"]}, ".env, web.env"),
        ("env_file: .env", {"given": [], "name": "shop"}, ".env"),
    ],
)
def test_own_files_and_those_shared_on_purpose_are_only_listed(keys, how, read):
    assert review(keys, **how) == ([f"{how.get('name', 'staging')}: variables are read from {read}"], False)


def test_the_shell_may_name_the_copy(monkeypatch):
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", "staging")
    lines, has_stopped = review("", name=None, given=[], deployed=["shop"])
    assert has_stopped and "`staging` would get the same secrets as `shop`, from .env" in lines[1]


def test_the_path_that_the_warning_prints_ends_the_sharing():
    (_, warning), _ = review("env_file: web.env", deployed=["shop"])
    path = re.search("write them like `(.*?)`", warning)[1]
    assert review(f"env_file: '{path}'", deployed=["shop"]) == (["staging: variables are read from staging.env"], False)


def test_the_default_target_shares_nothing_with_itself():
    lines, has_stopped = review("env_file: web.env", targets=[Target(project="staging", env_files=("staging.env",))])
    assert (len(lines), has_stopped) == (1, False)
