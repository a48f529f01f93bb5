"""Unit tests of logic that needs no container, such as environment precedence."""

from __future__ import annotations

import os
import stat
from pathlib import Path
from typing import Any

import pytest

from manor.vagga.errors import SetupError, UsageError
from manor.vagga.id_ranges import parse_ranges
from manor.vagga.image_store.build_state import BuildState
from manor.vagga.image_store.file_index import read_entries
from manor.vagga.image_store.layers import Layer, flatten, merge, normalize_layer
from manor.vagga.run.arguments import variables
from manor.vagga.run.environ_file import parse_environ_file
from manor.vagga.run.supervise import ExitPolicy
from manor.vagga.warm_start.runner import environment, matches


def test_ranges_of_ids_are_read_as_written() -> None:
    assert parse_ranges(["0-65535"]) == [(0, 65536)]
    assert parse_ranges(["0", "33", "100-101"]) == [(0, 1), (33, 1), (100, 2)]
    for wrong in ("", "a", "-1", "5-2", "1-", "99999999999", "٣"):
        with pytest.raises(ValueError, match="id"):
            parse_ranges([wrong])


def test_names_of_variables_match_patterns() -> None:
    assert matches("LC_ALL", "LC_*") and matches("LC_", "LC_*") and matches("AxBxC", "A*B*C") and matches("A", "A")
    assert not matches("LC", "LC_*") and not matches("AB", "A") and not matches("ABA", "AB*BA") and matches("x", "*")


def test_taking_sources_away_from_the_top_shows_the_next_one() -> None:
    plan: Any = {
        "weakest": {"X": "weakest", "PATH": "/bin"},
        "fixed": {"X": "configured"},
        "patterns": ["X"],
        "removed": [],
        "given": {"X": "given"},
    }
    caller = {"X": "caller", "OTHER": "invisible", "http_proxy": "proxy", "TERM": "vt100"}
    seen = []
    for source, nothing in (("given", {}), ("patterns", []), ("fixed", {}), ("weakest", {})):
        found = environment(plan, caller)
        assert "OTHER" not in found and found["http_proxy"] == "proxy" and found["TERM"] == "vt100"
        seen.append(found["X"])
        plan[source] = nothing
    assert seen == ["given", "caller", "configured", "weakest"]
    assert "X" not in environment(plan, caller)
    plan |= {"fixed": {"X": "configured"}, "weakest": {"X": "weakest"}, "removed": ["X"]}
    assert environment(plan, caller)["X"] == "weakest"  # taken away is only what somebody has configured


def test_an_environ_file_is_read_line_by_line() -> None:
    text = "# comment\n\nA=1\nB = 'two words'\nC=\"x\"y\n"
    assert parse_environ_file(text, "/e") == {"A": "1", "B": "two words", "C": '"x"y'}
    with pytest.raises(SetupError, match=r"^/e:2:1: "):
        parse_environ_file("A=1\nnonsense\n", "/e")


def as_layer(directory: Path) -> Layer:
    (directory / "files").write_text(
        "".join(e.line(p) for p, e in normalize_layer(directory / "diff", 2_000_000_000).items())
    )
    return Layer(directory, directory / "diff", directory.name, BuildState())


@pytest.mark.system
def test_layers_become_the_merged_view(tmp_path: Path) -> None:
    if os.getuid() != 0:
        pytest.fail("whiteouts need root")
    low, high = tmp_path / "low/diff", tmp_path / "high/diff"
    for path in ("keep/a", "keep/b", "gone/x", "replaced/old", "file", "!first", "with blank\\and\nmore"):
        (low / path).parent.mkdir(parents=True, exist_ok=True)
        (low / path).write_text(path)
    os.link(low / "keep/a", low / "keep/a2")
    (low / "link").symlink_to("keep/a")
    (low / "keep/a").chmod(0o4711)
    os.setxattr(low / "keep/a", "user.kept", b"\0x")
    os.utime(low / "keep", (1, 1))
    (high / "keep").mkdir(parents=True)
    (high / "keep").chmod(0o700)
    (high / "keep/b").write_text("new b")
    os.mknod(high / "gone", 0o600 | stat.S_IFCHR, os.makedev(0, 0))
    (high / "replaced").mkdir()
    os.setxattr(high / "replaced", "user.overlay.opaque", b"y")
    (high / "replaced/new").write_text("n")
    (high / "file").mkdir()
    os.utime(high / "keep", (2, 2))
    image = tmp_path / "image"
    merged = merge([as_layer(tmp_path / "low"), as_layer(tmp_path / "high")])
    flatten(merged, image)
    assert sorted(str(p.relative_to(image)) for p in image.rglob("*")) == [
        "!first", "file", "keep", "keep/a", "keep/a2", "keep/b", "link", "replaced", "replaced/new",
        "with blank\\and\nmore",
    ]  # fmt: skip
    assert (image / "keep/b").read_text() == "new b"
    assert (image / "keep").stat().st_mode & 0o777 == 0o700 and (image / "keep").stat().st_mtime == 2
    assert os.listxattr(image / "replaced") == []
    assert (image / "keep/a").samefile(image / "keep/a2") and (image / "keep/a").samefile(low / "keep/a")
    assert (image / "keep/a").stat().st_mode & 0o7777 == 0o4711
    (tmp_path / "files").write_text(merged.text())
    assert read_entries(tmp_path / "files") == normalize_layer(image, 2_000_000_000), "`files` tells what is there"


@pytest.mark.parametrize(
    ("mode", "ends", "status", "after"),
    [
        ("stop-on-failure", [("a", 0)], 0, 1),
        ("stop-on-failure", [("a", 3)], 3, 1),
        ("wait-all-successful", [("a", 0), ("b", 0), ("c", 0)], 0, 3),
        ("wait-all-successful", [("a", 0), ("b", 4)], 4, 2),
        ("wait-all", [("a", 5), ("b", 0), ("c", 6)], 5, 3),
        ("wait-all", [("a", 0), ("b", 0), ("c", 0)], 0, 3),
    ],
)
def test_a_group_ends_by_its_mode(mode: str, ends: list[tuple[str, int]], status: int, after: int) -> None:
    ending = ExitPolicy(mode, {"a", "b", "c"})
    for number, (name, code) in enumerate(ends, start=1):
        assert ending.status is None and number <= after
        ending.ended(name, code)
    assert ending.status == status


USAGE = """\
Usage: vagga go [options] [<path>...]

Options:
  -v, --verbose ...   say more
  -f, --force         do it
  --name NAME         a name
  -i, --include PATH ...  several
"""


def test_arguments_become_variables() -> None:
    found = variables("go", USAGE, ["-vv", "--name", "a b", "-i", "x", "-i", "y'z", "p", "q r"])
    assert found == {
        "VAGGAOPT_VERBOSE": "2", "VAGGACLI_VERBOSE": "--verbose --verbose",
        "VAGGAOPT_FORCE": "", "VAGGACLI_FORCE": "",
        "VAGGAOPT_NAME": "a b", "VAGGACLI_NAME": "--name 'a b'",
        "VAGGAOPT_INCLUDE": "x y'z", "VAGGACLI_INCLUDE": "--include x --include 'y'\"'\"'z'",
        "VAGGAOPT_PATH": "p q r", "VAGGACLI_PATH": "p 'q r'",
    }  # fmt: skip
    assert variables("go", USAGE, ["--force"])["VAGGAOPT_FORCE"] == "true"
    with pytest.raises(UsageError, match="unknown option `--frce`\nUsage: vagga go"):
        variables("go", USAGE, ["--frce"])
