"""The shared runner: project selection, subcommands, errors and exit statuses."""

import json

import pytest

from manor import cli
from manor.cli.runner import Command
from manor.config.display import format_table
from manor.config.errors import ManorError
from manor.deploy.client import changes
from manor.http.client import NoConnection
from manor.model.schedule_parts import Schedule

SCHEDULE = {"nodes": {"a": {"roles": {"shop": {"daemons": {"db-a": {"daemon": "db"}}}}}}}


@pytest.fixture(autouse=True)
def shop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("COMPOSE_PROJECT_NAME", raising=False)
    (tmp_path / "compose.yaml").write_text("name: shop\nservices: {db: {image: postgres}}\n")
    (tmp_path / "other.yaml").write_text("name: other\nservices: {db: {image: postgres, bad: key}}\n")
    (tmp_path / "stage.env").write_text("COMPOSE_PROJECT_NAME=stage\n")
    (tmp_path / "broken.yaml").write_text("name: [stage\n")


which = Command("which", "", lambda context: print(*context.project.service("db")), project=True)
scheduled = Command(
    "which", "", lambda context: print(*context.project.service("db", Schedule(SCHEDULE))), project=True
)


@pytest.mark.parametrize(
    ("words", "variables", "expected"),
    [
        ("", {}, "shop"),
        ("-p staging", {"COMPOSE_PROJECT_NAME": "ci"}, "staging"),
        ("", {"COMPOSE_PROJECT_NAME": "ci"}, "ci"),
        ("-f other.yaml", {}, "other"),
        ("", {"COMPOSE_FILE": "other.yaml"}, "other"),
        ("--env-file stage.env", {}, "stage"),
    ],
)
def test_project_selection(words, variables, expected, monkeypatch, capsys):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert which(words.split()) == 0
    assert capsys.readouterr().out == f"{expected} db\n"


@pytest.mark.parametrize("words", ["-p staging", "-f missing.yaml", "-f broken.yaml", "--env-file missing.env"])
def test_a_doubtful_selection_never_falls_back_to_the_only_project_with_that_service(words, capsys):
    assert scheduled(words.split()) == 1
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize("words", [["exec", "-p", "", "db"], ["-p", "", "exec", "db"], ["exec", "db", "-p", "staging"]])
def test_an_empty_or_misplaced_project_name_is_rejected(words):
    with pytest.raises(SystemExit, match="2"):
        cli.main(words)


def test_common_options_work_before_and_after_a_subcommand(capsys):
    def show(context):
        print(context.options.cluster, context.options.json, context.project.name, *context.project.profiles)

    group = Command("group", "", project=True, subcommands=[Command("list", "", show, json="JSON")])
    assert group(["--cluster", "c", "--profile", "a", "list", "--profile", "b", "-p", "x", "--json"]) == 0
    assert group(["-p", "y", "list"]) == 0
    assert capsys.readouterr().out == "c True x a b\nNone False y\n"
    with pytest.raises(SystemExit, match="2"):
        group([])


@pytest.mark.parametrize(
    ("error", "status", "message"),
    [
        (NoConnection("no node"), 3, "no node"),
        (FileNotFoundError(2, "No such file", "x"), 1, "x: No such file"),
        (KeyboardInterrupt(), 130, "interrupted; repeat it"),
    ],
)
def test_errors_become_one_line_and_a_status(error, status, message, capsys):
    def fail(_):
        raise error

    assert Command("fail", "", fail, interrupted="repeat it")([]) == status
    assert capsys.readouterr().err == f"manor fail: {message}\n"


@pytest.mark.parametrize(
    ("made", "error", "message"),
    [
        (True, KeyboardInterrupt(), "interrupted; db is stopped; web still runs"),
        (False, KeyboardInterrupt(), "interrupted; web still runs"),
        (True, NoConnection("no node"), "db is stopped\nmanor fail: web still runs\nmanor fail: no node"),
        (False, NoConnection("no node"), "no node"),
    ],
)
def test_a_failure_says_what_has_changed_and_what_has_not(made, error, message, capsys):
    def fail(_):
        changes.pending("web", "web still runs")
        if made:
            changes.made("db", "db is stopped")
        raise error

    Command("fail", "", fail, interrupted="repeat it")([])
    assert capsys.readouterr().err == f"manor fail: {message}\n"


def test_a_narrow_terminal_moves_cells_below_their_row_and_cuts_nothing():
    header = ("SERVICE", "PUBLISHED", "NOTE")
    rows = [("db", "-", "ok"), ("web", "shop.example.com", "stopped by ann, which overrides the file")]
    assert format_table(header, rows, 36).splitlines() == [
        "SERVICE  PUBLISHED         NOTE",
        "db       -                 ok",
        "web      shop.example.com",
        "    note: stopped by ann, which",
        "      overrides the file",
    ]
    assert format_table(header, rows, 12).splitlines()[:4] == ["SERVICE", "db", "    note: ok", "web"]


@pytest.mark.parametrize("command", ["exec", "run"])
def test_an_optional_program_is_not_reported_as_missing(command, capsys):
    with pytest.raises(SystemExit):
        cli.main([command])
    assert capsys.readouterr().err.endswith("required: SERVICE\n")


def test_progress_as_json_ends_with_the_error(capsys):
    def run(context):
        context.display.say("building")
        raise ManorError("the build has failed")

    assert Command("make", "", run, json="progress")(["--json"]) == 1
    output = capsys.readouterr()
    last = json.loads(output.out.splitlines()[-1])
    assert (last["event"], last["severity"], last["text"]) == ("message", "error", "the build has failed")
    assert output.err == "manor make: the build has failed\n"
