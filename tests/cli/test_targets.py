"""The targets of manor.yaml: what each command line selects."""

import os
from pathlib import Path

import pytest
import yaml

from manor.cli import SUBCOMMANDS, _load, main
from manor.cli.projects import target_offer
from manor.cli.runner import Command
from manor.cli.targets import find_manifest
from manor.deploy.deployment.options import DeployOptions

MANIFEST = """
cluster: main.example.com
default: production
targets:
  preview: { project: preview, files: [compose.yml], cluster: lab.example.com }
  production: { project: shop, files: [compose.yml, deploy/live.yml], env-files: [live.env], profiles: [jobs] }
  staging: { project: staging, files: [compose.yml, deploy/live.yml], env-files: [staging.env] }
  standby: { project: shop, files: [compose.yml], cluster: far.example.com }
"""
LIVE = "compose.yml deploy/live.yml"


@pytest.fixture(autouse=True)
def checkout(tmp_path, monkeypatch):
    (top := tmp_path / "clone/deploy").mkdir(parents=True)
    monkeypatch.chdir(top.parent)
    monkeypatch.delenv("COMPOSE_PROJECT_NAME", raising=False)
    Path("manor.yaml").write_text(MANIFEST)
    Path("compose.yml").write_text("services: {web: {image: web, environment: [WORD]}}")
    Path("deploy/live.yml").write_text("services: {job: {image: job, profiles: [jobs]}}")
    for name in ("", "live", "staging"):
        Path(f"{name}.env").write_text(f"WORD={name or 'local'}\nCOMPOSE_PROJECT_NAME=development\n")


def inspect(words, look):
    seen = []
    status = Command("ps", "", lambda context: seen.append(look(context)), project=True)(words.split())
    return seen[0] if seen else status


def selection(context):
    project = context.project
    paths = (" ".join(map(str, paths)) for paths in (project.files, project.env_files))
    return context.cluster.name.partition(".")[0], project.name, *paths


@pytest.mark.parametrize(
    ("words", "selected"),
    [
        ("", ("main", "shop", LIVE, "live.env")),
        ("-f compose.yml -f ./deploy/live.yml", ("main", "shop", LIVE, "live.env")),
        ("--cluster ci@node.example.com", ("ci@node", "shop", LIVE, "live.env")),
        ("--target staging", ("main", "staging", LIVE, "staging.env")),
        ("-p staging", ("main", "staging", LIVE, "staging.env")),
        ("-p staging --cluster ci@node.example.com", ("ci@node", "staging", LIVE, "staging.env")),
        ("-p shop", ("main", "shop", LIVE, "live.env")),
        ("-p preview", ("lab", "preview", "compose.yml", "")),
        ("--cluster far.example.com", ("far", "shop", "compose.yml", "")),
        ("--cluster lab.example.com", ("lab", "preview", "compose.yml", "")),
        ("-p pr-1", ("main", "pr-1", LIVE, "")),
        ("--target preview -p pr-1", ("lab", "pr-1", "compose.yml", "")),
        ("--target production --env-file staging.env", ("main", "shop", LIVE, "staging.env")),
    ],
)
def test_options_select_a_target(words, selected):
    assert inspect(words, selection) == selected


@pytest.mark.parametrize(
    ("name", "words", "selected"),
    [
        ("staging", "", ("main", "staging", LIVE, "staging.env")),
        ("pr-1", "", ("main", "pr-1", LIVE, "")),
        ("pr-1", "--target staging", ("main", "staging", LIVE, "staging.env")),
    ],
)
def test_the_shells_project_name_never_reaches_production(monkeypatch, name, words, selected):
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", name)
    assert inspect(words, selection) == selected


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("--target stagign", "has no target `stagign`; it has preview, production, staging, standby"),
        ("--env-file staging.env", "--env-file names other files than the target `production`"),
        ("-f compose.yml", "add `--target production` to use them for it"),
    ],
)
def test_options_that_leave_the_project_in_doubt_are_refused(capsys, words, problem):
    assert inspect(words, selection) == 2
    assert problem in capsys.readouterr().err


def test_the_default_target_narrows_and_redirects_nothing():
    """`manor backup restore OTHER` restores into the project of `-p`, and `backup now` covers all without one."""

    def names(context):
        return context.options.project_name, context.project.narrowing_name

    assert inspect("", names) == (None, None)
    assert inspect("--target staging", names) == ("staging", "staging")
    assert inspect("", lambda context: context.project.service("other/web")) == ("other", "web")


@pytest.mark.parametrize("name", SUBCOMMANDS)
def test_no_argument_of_a_command_is_taken_for_the_target(name):
    command = _load(name)
    if isinstance(command, Command):
        for one in (command, *command.subcommands):
            flags = [action.option_strings for action in one.parser()._actions if action.dest == "target_name"]
            assert flags in ([], [["--target"]])


def test_paths_are_relative_to_the_file(monkeypatch):
    monkeypatch.chdir("deploy")
    assert inspect("", selection) == ("main", "shop", "../compose.yml live.yml", "../live.env")


@pytest.mark.parametrize("lacking", ["compose.yml", "live.env"])
def test_a_running_project_is_found_without_its_files(lacking):
    os.unlink(lacking)
    assert inspect("", lambda context: context.project.local_services()[0]) == "shop"


def test_only_a_named_target_applies_on_this_machine():
    def local(context):
        return context.project.local.name, list(context.project.local.files)

    assert inspect("", local) == ("development", [])
    assert inspect("--target preview", local) == ("preview", [Path("compose.yml")])


@pytest.mark.parametrize(
    ("words", "name", "services", "word"),
    [(["config"], "shop", ["job", "web"], "live"), (["--target", "staging", "config"], "staging", ["web"], "staging")],
)
def test_a_target_decides_what_is_read(capsys, words, name, services, word):
    assert main(words) == 0
    config = yaml.safe_load(capsys.readouterr().out)
    assert (config["name"], sorted(config["services"])) == (name, services)
    assert config["services"]["web"]["environment"] == {"WORD": word}


@pytest.mark.parametrize(
    ("words", "command", "suggested"),
    [
        ("", "logs web", "logs web"),
        ("--target preview", "logs web", "logs web --target preview"),
        ("--target preview", "node list", "node list --target preview"),
        ("--target production", "deploy -p pr-1", "deploy -p pr-1 --cluster main.example.com"),
        ("-p preview", "node list", "node list --cluster lab.example.com"),
    ],
)
def test_suggested_commands_keep_the_target(words, command, suggested):
    assert inspect(words, lambda context: context.reword(f"`manor {command}`")) == f"`manor {suggested}`"


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("targets: {a: {project: a}, b: {project: b}}", "`default: a`"),
        ("default: b\ntargets: {a: {project: a}}", "there is no target `b`"),
        ("targets: {a: {files: [compose.yml]}}", "add `project`"),
        ("targets: {a: {project: Shop}}", "write lowercase letters"),
        ("default: a\ntargets: {a: {project: a}, b: {project: a, cluster: default}}", "it would replace `a`"),
        ("roles: {web: {image: web}}\ntargets: {a: {project: a}}", "give a target only its `cluster`"),
    ],
)
def test_a_mistake_in_the_file_is_refused_with_its_place(capsys, text, problem):
    Path("manor.yaml").write_text(text)
    assert inspect("", selection) != 0
    error = capsys.readouterr().err
    assert "manor.yaml:" in error
    assert problem in error


def test_native_roles_go_to_the_cluster_of_their_target():
    targets = "{live: {}, test: {cluster: lab.example.com}}"
    Path("manor.yaml").write_text(f"roles: {{web: {{image: web}}}}\ndefault: live\ntargets: {targets}")
    assert inspect("--target test", selection) == ("lab", "web", "", "")


@pytest.mark.parametrize(("answer", "file"), [("y", "deploy/live.yml"), ("n", "deploy/live.yml"), ("y", os.devnull)])
def test_a_first_deployment_saves_its_options_if_the_user_agrees(monkeypatch, answer, file):
    os.unlink("manor.yaml")
    monkeypatch.setattr(target_offer, "is_attended", lambda: True)
    monkeypatch.setattr("builtins.input", lambda: answer)
    options = DeployOptions(file=[Path.cwd() / "compose.yml", Path(file)], cluster="me@main.example.com")
    target_offer.offer_target("shop", options, lambda _: None)
    if answer == "n" or file == os.devnull:
        assert find_manifest(Path.cwd()) is None
    else:
        assert inspect("", selection) == ("me@main", "shop", LIVE, "")
