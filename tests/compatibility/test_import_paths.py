"""Every released import path and public name still works."""

import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from tests.compatibility.tables import TABLES

RELEASED = Path(__file__).with_name("released_names.txt")


def python(*arguments):
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=True)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_every_released_name_can_be_imported():
    rows = [line.split() for line in RELEASED.read_text().splitlines() if not line.startswith("#")]
    modules = {path: import_module(path) for path, *_ in rows}
    assert [f"{path}:{name}" for path, *names in rows for name in names if not hasattr(modules[path], name)] == []


def test_every_alias_warns_and_is_not_shadowed():
    for alias in (alias for table in TABLES for alias in table.names):
        module, name = alias.split(":")
        with pytest.warns(DeprecationWarning, match=f"{name} is deprecated"):
            getattr(import_module(f"manor.{module}"), name)


def test_an_old_path_warns_at_the_import_and_shares_state_with_the_new_one():
    result = python(
        "-c",
        "import manor.cluster.wait as old, manor.demo.wait as new; old.x = 7; "
        "print(old.wait_until is new.wait_until, new.x)",
    )
    assert result.stdout == "True 7\n"
    assert "<string>:1: DeprecationWarning: manor.cluster.wait is deprecated; use manor.demo.wait" in result.stderr


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_module_that_moved_twice_is_found():
    assert import_module("manor.verwalter.deciding.reports").NodeReport.__module__ == "manor.model.reports"


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_patch_through_an_old_path_is_undone(monkeypatch):
    current = import_module("manor.deployment.execute.upload")
    original = current.deliver_all
    with monkeypatch.context() as patch:
        patch.setattr(import_module("manor.deployment.upload"), "deliver_all", print)
        assert current.deliver_all is print
    assert current.deliver_all is original


def test_an_old_path_runs_as_a_program():
    assert python("-m", "manor.cluster.demo", "--help").stdout.startswith("usage: manor demo")


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("path", ["manor.missing", "manor.cluster.missing", "manor.vagga.kept.missing"])
def test_a_path_that_never_existed_is_not_found(path):
    with pytest.raises(ModuleNotFoundError):
        import_module(path)
