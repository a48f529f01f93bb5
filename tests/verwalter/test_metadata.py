"""Metadata trees, change detection and role variables."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from manor.verwalter import metadata
from manor.verwalter.metadata import DEPTH_MAX, read_tree, watch
from manor.verwalter.render.deployer import merge, variables_of_node


def tree(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


def test_files_become_versions_and_a_broken_one_is_listed(tmp_path: Path) -> None:
    files = {
        "site/v1.2.yaml": "yes: no\nport: 0x50\n",
        "site/v1.4.yaml": "a: [1",
        "site/.hidden.yaml": "a: 1",
        "site/backup.yaml~": "a: 1",
        "site/notes.md": "nothing",
        "owner.yaml": "team-a",
    }
    found = read_tree(tree(tmp_path / "runtime", files))
    assert found.values == {"site": {"v1.2": {"yes": "no", "port": 80}}, "owner": "team-a"}
    (trouble,) = found.troubles
    assert trouble.path == "site/v1.4.yaml"
    assert "v1.4.yaml:" in trouble.message


@pytest.mark.parametrize("text", ["x: .inf", "x: !Tag 1", "x: 1\nx: 2", "[1, 2]: 3"])
def test_what_is_no_plain_data_is_an_error_of_its_file(tmp_path: Path, text: str) -> None:
    found = read_tree(tree(tmp_path, {"a.yaml": text, "good.yaml": "x"}))
    assert [trouble.path for trouble in found.troubles] == ["a.yaml"]
    assert found.values == {"good": "x"}


def test_many_changes_are_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """500 files written over a second: read once when it is quiet, at most once in between."""
    monkeypatch.setattr(metadata, "QUIET_S", 2.0)  # a busy machine makes pauses of its own
    acted, begun, complete = [], asyncio.Event(), asyncio.Event()

    async def act() -> None:
        acted.append(len(read_tree(tmp_path).values))
        begun.set()
        if acted[-1] == 500:
            complete.set()

    async def main() -> None:
        tree(tmp_path, {"v0.yaml": "1"})
        watching = asyncio.create_task(watch(tmp_path, act))
        await begun.wait()
        for number in range(1, 500):
            (tmp_path / f"v{number}.yaml").write_text("1")
            await asyncio.sleep(0.002)
        async with asyncio.timeout(60):
            await complete.wait()
        watching.cancel()

    asyncio.run(main())
    assert len(acted) <= 3, "at the beginning, once in between, at the end"


def test_watching_some_files_reads_no_subdirectory(tmp_path, monkeypatch):
    """The cluster key may be stored in a home directory, or beside the images."""
    tree(tmp_path, {"images/app/file": "1", "cluster.key": "old"})
    listed, scandir = set(), os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: listed.add(str(path)) or scandir(path))

    async def main():
        seen, key = asyncio.Queue(), tmp_path / "cluster.key"
        watching = asyncio.create_task(watch(tmp_path, lambda: seen.put(key.read_text()), only={key.name}))
        async with asyncio.timeout(60):
            assert await seen.get() == "old"
            key.write_text("newer")
            assert await seen.get() == "newer"
        watching.cancel()

    asyncio.run(main())
    assert listed == {str(tmp_path)}


def test_a_tree_without_end_is_cut_off(tmp_path: Path) -> None:
    tree(tmp_path, {"/".join(["d"] * (DEPTH_MAX + 2)) + "/a.yaml": "1"})
    (trouble,) = read_tree(tmp_path).troubles
    assert "directories deep" in trouble.message


def test_a_missing_tree_is_empty(tmp_path: Path) -> None:
    assert read_tree(tmp_path / "nothing").values == {}


@pytest.mark.parametrize(
    ("sources", "merged"),
    [
        (({"a": {"x": 1}}, {}, {"a": 5}, {"a": {"x": 2, "y": {"p": 1}}}), {"a": {"x": 1, "y": {"p": 1}}}),
        (({"a": 5}, {}, {"a": 5}, {"a": {"x": 2, "y": {"p": 1}}}), {"a": 5}),
        (({"a": {"x": {"deep": 1}}}, {"a": {"x": {"other": 2}}}), {"a": {"x": {"deep": 1}}}),
        (({}, {"a": 1}, {"b": 2}), {"a": 1, "b": 2}),
    ],
)
def test_the_first_source_wins_and_mappings_are_joined_one_level_deep(sources: tuple[dict, ...], merged: dict) -> None:  # type: ignore[type-arg]
    before = [dict(source) for source in sources]
    assert merge(*sources) == merged
    assert list(sources) == before, "sources are not changed"


def test_a_node_renders_the_roles_that_stand_there_with_all_their_variables() -> None:
    data = {
        "vars": {"a": {"x": 2, "y": {"p": 1}}, "site": "example"},
        "roles": {"web": {"a": 5, "template": "web/v1"}, "elsewhere": {}},
        "nodes": {"alpha": {"vars": {"rack": 7}, "roles": {"web": {"a": {"x": 1}}, "db": {}}}},
    }
    assert variables_of_node(data, "alpha") == {
        "web": {"a": {"x": 1, "y": {"p": 1}}, "template": "web/v1", "rack": 7, "site": "example"},
        "db": {"a": {"x": 2, "y": {"p": 1}}, "rack": 7, "site": "example"},
    }
    assert variables_of_node(data, "unknown") == {}
