"""The command line: command lists, help and usage errors."""

from __future__ import annotations

import json
import os
import subprocess

import pytest

from tests.vagga.projects import ProjectFolder

CONFIG = """\
    containers: { c: {} }
    commands:
      zeta: !Command { container: c, run: [true], description: last of all, aliases: [omega, alpha, z] }
      alpha: !Command { container: c, run: [true] }
      _hidden: !Command { container: c, run: [true], description: nobody sees me, group: Secret }
      a-name-longer-than-19-characters: !Command { container: c, run: [true], description: its description }
      two-lines: !Command { container: c, run: [true], description: "first line\\nsecond line", group: Later }
      beta: !Command { container: c, run: [true], description: bee, group: Earlier }
"""


def test_the_overview_is_exactly_the_documented_text(project: ProjectFolder) -> None:
    project.config(CONFIG)
    result = project.run()
    assert result.returncode == 127
    assert result.stdout == b""
    assert result.stderr.decode().splitlines() == [
        "Available commands:",
        "    a-name-longer-than-19-characters",
        "                        its description",
        "    alpha",
        "    zeta                last of all",
        "                        (aliases: omega, z)",
        "",
        "Earlier:",
        "    beta                bee",
        "",
        "Later:",
        "    two-lines           first line",
        "                        second line",
    ]
    result = project.run("_list")
    assert result.returncode == 0
    assert result.stderr == b""
    assert result.stdout.decode().split("\n") == [
        "a-name-longer-than-19-characters its description",
        "alpha               ",
        "beta                bee",
        "omega               last of all",
        "two-lines           first line",
        "                    second line",
        "z                   last of all",
        "zeta                last of all",
        "",
    ]


def test_list_shows_what_its_flags_ask_for(project: ProjectFolder) -> None:
    project.config(CONFIG)
    assert "_hidden" in project.out("_list", "--all") and "_build" in project.out("_list", "--all")
    found = {entry["name"]: entry for entry in json.loads(project.out("_list", "--json"))}
    assert found["zeta"]["aliases"] == ["omega", "alpha", "z"]
    assert found["c"]["kind"] == "container"
    assert "(vagga.yaml)" in project.out("_list", "-v")


def test_a_file_without_commands_is_not_met_with_silence(project: ProjectFolder) -> None:
    project.config("containers: {}")
    result = project.run()
    assert result.returncode == 127 and b"no commands yet" in result.stderr


def test_output_that_cannot_be_written_is_told_in_one_line(project: ProjectFolder) -> None:
    project.config("{}")
    with open("/dev/full", "wb") as full, project.start("_base_dir", stdout=full, stderr=subprocess.PIPE) as process:
        _, told = process.communicate()
    assert process.returncode == 121 and told.startswith(b"vagga: No space left on device") and told.count(b"\n") == 1
    reading, writing = os.pipe()
    os.close(reading)
    with open(writing, "wb") as closed, project.start("_base_dir", stdout=closed, stderr=subprocess.PIPE) as process:
        assert process.communicate()[1] == b"" and process.returncode == 141


@pytest.mark.parametrize("stream", [0, 1, 2])
@pytest.mark.system
def test_a_closed_stream_is_no_hindrance(project: ProjectFolder, stream: int) -> None:
    project.config("containers: { c: { setup: [!Text { /a: b }] } }")
    with project.start("_build", "c", preexec_fn=lambda: os.close(stream)) as process:
        assert process.wait(timeout=60) == 0


def test_a_deleted_directory_is_called_so(project: ProjectFolder) -> None:
    (project.root / "gone").mkdir()
    words = ["sh", "-c", 'rmdir "$PWD"; exec "$@"', "sh", *project.words("x")]
    result = subprocess.run(
        words, cwd=project.root / "gone", env=project.environment(), capture_output=True, check=False
    )
    assert result.returncode == 126 and result.stderr.startswith(b"vagga: the current directory has been deleted; ")


def test_an_unknown_command_is_answered_with_near_names(project: ProjectFolder) -> None:
    project.config(CONFIG)
    result = project.run("bata")
    assert result.returncode == 121
    assert result.stderr.decode() == "vagga: `bata` is neither a command nor an alias; did you mean `beta`?\n"


def test_an_alias_of_two_commands_is_refused_only_when_used(project: ProjectFolder) -> None:
    project.config("""\
        commands:
          a: !Command { container: c, run: [true], aliases: [x] }
          b: !Command { container: c, run: [true], aliases: [x] }
    """)
    assert project.run("_list").returncode == 0
    result = project.run("x")
    assert result.returncode == 126
    assert b"`a`" in result.stderr and b"`b`" in result.stderr


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--nonsense"], "unknown flag `--nonsense`"),
        (["-E"], "`-E` needs a value"),
        (["-m", "zeta", "-x"], "cannot follow `-m`"),
        (["-m", "_build"], "cannot follow `-m`"),
        (["-e", "A=b", "zeta", "x"], "`-E A=b`"),
        (["_build", "--nonsense", "c"], "--nonsense"),
        (["_build", "-j", "-1", "c"], "`-1` is not a positive integer"),
        (["_run", "c"], "a program is missing"),
    ],
)
def test_wrong_command_lines_end_with_122_and_change_nothing(
    project: ProjectFolder, words: list[str], said: str
) -> None:
    project.config(CONFIG)
    result = project.run(*words)
    assert result.returncode == 122
    assert said in result.stderr.decode()
    assert not (project.root / ".vagga").exists()
