"""What a project gets from the files that the cluster stores, whatever the checkout and the shell have."""

import random
import subprocess
from pathlib import Path

import pytest

from manor.config.errors import ManorError
from manor.deploy.compose.compiler import compile_release
from manor.deploy.compose.encryption import Encryptor
from manor.deploy.compose.env_entries import format_assignment, join_file, read_values, split_file
from manor.deploy.compose.parser.dotenv import parse_env, read_env_file
from manor.deploy.compose.parser.loader import Selection
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.compose.service import Target
from manor.deploy.compose.stored_files import Checkout, StoredFiles, find_local_files
from manor.deploy.deployment.assemble.lost_variables import find_lost_variables, record_sources
from manor.model.stored_env import EnvEntry, ProjectEnv

COMPOSE = """
x-manor: { env: "${ENV_SOURCE:-cluster}" }
services:
  web:
    image: web
    secrets: [key]
    env_file: [defaults.env, { path: extra.env, required: false }]
    environment: { A: "${A}", DEBUG: "${DEBUG:-0}", TAG: "${TAG}", JOB: "${JOB}" }
secrets:
  key: { file: ./api.key }
"""


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    (tmp_path / "defaults.env").write_text("COMMITTED=yes\n")
    subprocess.run("git init -q && git add .", shell=True, cwd=tmp_path, check=True)
    monkeypatch.chdir(tmp_path)
    return Checkout(tmp_path)


def test_a_stored_env_file_gives_the_same_values():
    text = "# note\r\nexport A=1 # one\r\nB='x $y\r\nz'\r\nC=\"${A}\\t\\$\"\r\nD: it's\r\nE\r\nF=${E:-none}\r\nG="
    for outer in ({}, {"E": "shell"}):
        expected = parse_env(text, ".env", outer, Diagnostics())
        assert read_values(split_file(".env", text.encode(), "env"), outer) == expected
    assert expected["C"] == "1\t$"


def test_only_a_comment_may_be_in_another_encoding(tmp_path):
    (file := tmp_path / ".env").write_bytes(b"# f\xfcr alle\nA=$B # f\xfcr mich\nC=\xc3\xbc\n")
    assert read_env_file(file, ".env", {"B": "b"}, Diagnostics()) == {"A": "b", "C": "ü"}
    assert read_values(split_file(".env", file.read_bytes(), "env"), {"B": "b"}) == {"A": "b", "C": "ü"}
    with pytest.raises(ManorError, match=r"\.env:2:1: the value of C is not UTF-8"):
        split_file(".env", b"# f\xfcr alle\nC=\xfc\n", "env")


def test_a_clone_mounts_the_stored_file_that_it_lacks(checkout):
    Path("compose.yaml").write_text("x-manor: {env: cluster}\nservices: {web: {image: web, volumes: ['./.env:/e:ro']}}")
    diagnostics, encrypted = Diagnostics(), []
    files = StoredFiles(checkout, ProjectEnv(entries=split_file(".env", b"KEY=stored", "env")))
    project = files.load("shop", Selection(), diagnostics)
    compile_release(project, Target(encrypt=lambda _name, content: encrypted.append(content) or "x"), diagnostics)
    assert encrypted == [b"KEY=stored\n"]


def test_any_text_can_be_set():
    pick = random.Random(1)
    for _ in range(500):
        value = "".join(pick.choices("a0 \t\r\n\\'\"$#{}=é", k=pick.randrange(8)))
        entry = EnvEntry(file=".env", name="A", secret=format_assignment("A", value, "env").encode())
        assert read_values([entry], {}) == {"A": value}


def test_a_raw_file_keeps_its_quotes():
    assert join_file(split_file("a.env", b"A='$1' \n", "raw-env")) == b"A='$1' \n"


def test_a_repeated_variable_is_refused_where_a_reference_could_change():
    assert join_file(split_file(".env", b"A=1\nA=2\n", "env")) == b"A=2\n"
    with pytest.raises(ManorError, match="sets A twice"):
        split_file(".env", b"A=1\nB=$A\nA=2\n", "env")


def test_a_developers_files_and_shell_do_not_reach_the_project(checkout, monkeypatch):
    (checkout.directory / ".env").write_text("A=dev\nDEBUG=1\n")
    (checkout.directory / "extra.env").write_text("EXTRA=dev\n")
    (checkout.directory / "api.key").write_text("dev")
    for name, value in {"A": "shell", "DEBUG": "1", "TAG": "v2", "JOB": "7"}.items():
        monkeypatch.setenv(name, value)
    entries = [*split_file(".env", b"A=live\nTAG=${TAG:-v1}\n", "env"), *split_file("api.key", b"live", "file")]
    files = StoredFiles(checkout, ProjectEnv(entries=entries))

    project = files.load("shop", Selection(), Diagnostics())

    assert project.wants_stored_env
    expected = {"COMMITTED": "yes", "A": "live", "DEBUG": "0", "TAG": "v2", "JOB": "7"}
    assert project.data["services"]["web"]["environment"] == expected
    assert project.private_file(checkout.directory / "api.key").content == b"live"
    assert [str(finding).partition(";")[0] for finding in files.check_unused()] == [
        "warning: your .env is not used, and differs from the cluster's in A, DEBUG, TAG",
        "hazard: your extra.env is not used: the cluster has no such file",
        "warning: your api.key is not used, and differs from the cluster's",
        "hazard: the shell's A is not used, because the cluster's .env has another value",
    ]


def test_an_invalid_env_file_is_not_pushed(checkout):
    (checkout.directory / ".env").write_text("A='open\n")
    with pytest.raises(ManorError, match="does not end"):
        find_local_files(checkout, "shop", Selection())


@pytest.mark.parametrize(
    ("line", "value"),
    [
        (format_assignment("TAG", "${TAG:-latest}", "env"), "${TAG:-latest}"),
        ("TAG='$TAG'", "$TAG"),
        ("TAG=$$TAG", "$TAG"),
        ('TAG="${TAG:-latest}"', "shell"),
    ],
)
def test_the_shell_wins_only_over_a_reference(checkout, monkeypatch, line, value):
    monkeypatch.setenv("TAG", "shell")
    files = StoredFiles(checkout, ProjectEnv(entries=split_file(".env", line.encode(), "env")))
    assert files.load("shop", Selection(), Diagnostics()).variables["TAG"] == value


def test_the_remedy_for_a_removed_file_says_how_to_go_on(checkout):
    def load(*entries):
        return StoredFiles(checkout, ProjectEnv(entries=list(entries))).load("shop", Selection(), Diagnostics())

    running = record_sources(load(*split_file("extra.env", b"EXTRA=1", "env")))
    (hazard,) = find_lost_variables(running, load(), (), Encryptor(role="shop"))
    assert hazard.endswith("deploy once with --yes; otherwise see `manor env push extra.env -p shop`")
    assert find_lost_variables(record_sources(load()), load(), (), Encryptor(role="shop")) == []
