"""Selecting files by glob rules."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manor.vagga.inputs import file_digests
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.inputs.file_selection import Rule, Selection, parse_rules


def taken(selection: Selection, path: str) -> bool:
    """Would a walk that begins at the source come to this file and take it?"""
    parts = path.split("/")
    above = ["/".join(parts[:n]) for n in range(1, len(parts))]
    return all(selection.enters(directory) for directory in above) and selection.takes(path, is_directory=False)


@pytest.mark.parametrize(
    ("rules", "path", "wanted"),
    [
        (["/foo"], "foo", True),
        (["/foo"], "foo/x", True),
        (["/foo"], "foo/x/y", True),
        (["/foo"], "dir/foo", False),
        (["/*.rs"], "a.rs", True),
        (["/*.rs"], "d/a.rs", False),
        (["/**/*.py"], "a.py", True),
        (["/**/*.py"], "d/e/a.py", True),
        (["!*.py", "/dir"], "dir/a.rs", True),
        (["!*.py", "/dir"], "dir/a.py", False),
        (["/hello", "/**/file", "!file"], "hello", True),
        (["/hello", "/**/file", "!file"], "sub/file", True),
        (["!.git/", "/.git/"], ".git/config", True),
        (["!dir", "/dir/*.py"], "dir/a.py", True),
        (["!dir", "/dir/*.py"], "dir/a.txt", False),
        (["/dir/*.py", "!dir"], "dir/a.py", False),
        ([], "any/thing", True),
        ([], ".git/config", False),
        (["!x/"], "y", False),
        (["!x/", "/"], "y/z", True),
        (["!x/", "/"], "y/x/z", False),
        (["!x/", "/"], "x", True),  # a file of that name: the rule is about directories
        (["/a\\*b"], "a*b", True),
        (["/a\\*b"], "axb", False),
        (["/a?c"], "abc", True),
        (["/**/*.py"], ".git/hook.py", False),
    ],
)
def test_rules_take_what_the_table_says(rules: list[str], path: str, wanted: bool) -> None:
    assert taken(parse_rules(tuple(rules), with_defaults=True), path) is wanted


_GLOBS = st.lists(st.sampled_from(["a", "b", "*", "**", "a*", "?b"]), min_size=1, max_size=3).map("/".join)
_RULES = st.tuples(st.sampled_from(["/", "!/", "!"]), _GLOBS, st.sampled_from(["", "/"])).map("".join)
_PATHS = st.lists(st.sampled_from(["a", "b", "ab", "c"]), min_size=1, max_size=3).map("/".join)


@given(st.lists(_RULES | st.just("/"), min_size=1, max_size=4), st.lists(_PATHS, max_size=12))
def test_deciding_once_for_a_directory_changes_no_result(rules: list[str], paths: list[str]) -> None:
    selection = parse_rules(tuple(rules), with_defaults=False)
    for path in paths:
        matches = [(rule.match(path, is_directory=False), n, rule.includes) for n, rule in enumerate(selection.rules)]
        strongest, _, includes = max(matches)
        assert selection.takes(path, is_directory=False) is (bool(strongest) and includes)


def test_rules_are_not_matched_against_every_file(monkeypatch: pytest.MonkeyPatch) -> None:
    selection = parse_rules(("/", "!*.db-wal"), with_defaults=False)
    matched, match = [], Rule.match
    monkeypatch.setattr(Rule, "match", lambda *args, **options: matched.append(args) or match(*args, **options))
    assert all(selection.takes(f"site/{number}.html", is_directory=False) for number in range(100))
    assert not selection.takes("site/shop.db-wal", is_directory=False)
    assert len(matched) == 4


def test_a_rule_of_many_stars_takes_no_time() -> None:
    """Every star tried at every place took 50 s for this one."""
    began = time.process_time()
    assert not parse_rules(("/*a*a*a*a*a*b",), with_defaults=False).takes("a" * 120, is_directory=False)
    assert parse_rules(("/*a*b*a*c",), with_defaults=False).takes("abababac", is_directory=False)
    assert time.process_time() - began < 10


@pytest.mark.parametrize("rule", ["foo", "", "!", "/a/../b", "/a\\", "/[z-a]"])
def test_a_rule_that_makes_no_sense_is_refused_with_advice(rule: str) -> None:
    with pytest.raises(ValueError, match=r"rule|backslash|character class"):
        parse_rules((rule,), with_defaults=False)


def tree(root: Path, *files: str) -> Path:
    for name in files:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(name)
    return root


def names(root: Path, selection: Selection) -> list[str]:
    return [found.path for found in ProjectFiles(root).select(".", selection) if found.path]


def test_a_directory_comes_along_only_with_something_in_it(tmp_path: Path) -> None:
    root = tree(tmp_path, "hello", "world", "subdir/file", "subdir/other")
    (root / "empty").mkdir()
    assert names(root, parse_rules(("/hello", "/**/file"), with_defaults=True)) == ["hello", "subdir", "subdir/file"]
    assert names(root, parse_rules(("/empty/",), with_defaults=True)) == ["empty"]
    assert names(root, parse_rules(("/empty",), with_defaults=True)) == []


@pytest.mark.parametrize(("settled_ns", "walks"), [(-(10**9), 0), (10**12, 1)], ids=["settled", "fresh"])
def test_an_unchanged_tree_is_walked_once(tmp_path, monkeypatch, settled_ns, walks):
    monkeypatch.setattr(file_digests, "SETTLED_NS", settled_ns)
    files, everything = ProjectFiles(tree(tmp_path, "sub/a")), parse_rules((), with_defaults=True)
    os.utime(tmp_path / "sub", (0, 0))
    first = files.select(".", everything)
    listed, scandir = [], os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: listed.append(path) or scandir(path))
    later = files.again()
    assert [found.path for found in later.select(".", everything)] == [found.path for found in first]
    assert (listed.count(tmp_path), later.watched) == (walks, files.watched)
    (tmp_path / "sub/a").write_text("longer than before")
    assert later.again().select(".", everything)[-1].stat.st_size == 18
    (tmp_path / "sub/b").touch()
    assert later.again().select(".", everything)[-1].path == "sub/b"


def test_by_default_version_control_and_backups_stay_outside(tmp_path: Path) -> None:
    root = tree(tmp_path, "a.py", "a.py~", "b.bak", ".git/config", "sub/.hg/x", "sub/c", ".vagga/y")
    assert names(root, parse_rules((), with_defaults=True)) == ["a.py", "sub", "sub/c"]


def test_nothing_selected_is_nothing_taken(tmp_path: Path) -> None:
    assert names(tree(tmp_path, "a", "b/c"), Selection(())) == []


def test_a_source_that_is_a_file_is_itself(tmp_path: Path) -> None:
    files = ProjectFiles(tree(tmp_path, "a"))
    assert [found.path for found in files.select("a", parse_rules((), with_defaults=True))] == [""]
