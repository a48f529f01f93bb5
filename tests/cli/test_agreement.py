"""Related commands read the same names and options in the same way."""

import json
from types import SimpleNamespace

import pytest

from manor.cli.data import backup, volumes
from manor.cli.project import ProjectSelection
from manor.cli.projects import run
from manor.cli.runner import Context
from manor.cli.services import exec
from manor.deploy.client.snapshot import ClusterView
from manor.model.schedule_parts import Schedule
from manor.model.views.volumes import Inventory, VolumeInfo
from tests.cli.test_commands import nodes, schedule
from tests.deploy.client.responses import decoding


@pytest.fixture(autouse=True)
def outside_a_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(("project", "name"), [(None, "web"), (None, "shop/web"), ("shop", "web")])
def test_exec_and_run_find_the_same_service(project, name):
    selection = ProjectSelection(chosen_name=project)
    context = SimpleNamespace(options=SimpleNamespace(service=name), project=selection)
    assert run._select_service(context, ClusterView(Schedule(schedule()), nodes())) == ("shop", "web")
    assert selection.service(name, Schedule(schedule())) == ("shop", "web")


@pytest.mark.parametrize("command", [exec.main, run.run])
def test_exec_and_run_leave_later_options_to_the_program(command):
    options = command.parser().parse_args(["-it", "-u", "app", "web", "id", "-u"])
    assert (options.user, options.words) == ("app", ["id", "-u"])


@pytest.mark.parametrize(
    ("command", "words"),
    [(backup, "restore data"), (volumes, "load data x"), (volumes, "promote data a"), (volumes, "remove data")],
)
def test_commands_that_replace_data_are_confirmed_alike(command, words):
    assert command.main.parser().parse_args([*words.split(), "-y"]).yes


@pytest.mark.parametrize(("words", "listed"), [([], ["blog/data", "shop/data"]), (["-p", "shop"], ["shop/data"])])
def test_a_project_narrows_the_list_of_volumes(monkeypatch, capsys, words, listed):
    inventory = Inventory({key: VolumeInfo(key, "dead") for key in ("blog/data", "shop/data")}, set())
    monkeypatch.setattr(Context, "cluster", None)
    monkeypatch.setattr(Context, "agent", SimpleNamespace(get=decoding(lambda _: {"data": {}})))
    monkeypatch.setattr(volumes, "fetch_inventory", lambda _: inventory)
    assert volumes.main(["--json", *words]) == 0
    assert [volume["name"] for volume in json.loads(capsys.readouterr().out)] == listed
