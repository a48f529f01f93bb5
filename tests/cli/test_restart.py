"""`manor restart` reports success only for services that have instances to replace."""

from types import SimpleNamespace

import pytest

from manor.cli.projects import restart
from manor.config.errors import ManorError
from manor.model.views.services import ServiceStatus

SERVICES = {
    "db": {"state": "running", "instances": [SimpleNamespace(node="a")]},
    "web": {"state": "starting", "error": "waits for migrate"},
    "worker": {"state": "stopped", "manual_count": 0},
    "migrate": {"state": "job"},
    "seed": {"state": "completed"},
}


def run(monkeypatch, names, deployed):
    """Return the warnings, and then the restarted services."""
    events = []
    services = {name: ServiceStatus(project="shop", service=name, **SERVICES[name]) for name in deployed}
    view = SimpleNamespace(projects=["shop"], services=lambda _: services, nodes={})
    monkeypatch.setattr(restart, "read_state", lambda *_: None)
    monkeypatch.setattr(restart, "apply_change", lambda _, change: events.extend(change.wanted.restarted))
    project = SimpleNamespace(services=lambda names: ("shop", names))
    options, connection = SimpleNamespace(names=names), SimpleNamespace(view=lambda **_: view)
    restart._run(SimpleNamespace(project=project, options=options, connection=connection, warn=events.append))
    return events


@pytest.mark.parametrize(
    ("names", "deployed", "cause"),
    [
        (["web"], SERVICES, "waits for migrate"),
        (["db", "worker"], SERVICES, "manor start shop/worker"),
        (["migrate"], SERVICES, "is a job"),
        ([], ["web", "migrate"], "nothing was restarted"),
    ],
)
def test_a_service_without_instances_is_refused(monkeypatch, names, deployed, cause):
    with pytest.raises(ManorError, match=cause):
        run(monkeypatch, names, deployed)


def test_a_completed_service_that_has_left_its_node_is_run_again(monkeypatch):
    assert run(monkeypatch, ["seed"], SERVICES) == ["seed"]


def test_restarting_a_project_names_what_it_skips(monkeypatch):
    warning = "not restarted: `web` has no instances (waits for migrate); `manor status` says what it needs"
    assert run(monkeypatch, [], ["db", "web", "migrate"]) == [warning, "db"]
