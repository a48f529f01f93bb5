"""`manor backup restore --lost` does not wait for an election that dead nodes prevent."""

from types import SimpleNamespace

import pytest

from manor.cli.data import backup_restore
from manor.deploy.client.snapshot import NoLeader
from tests.deploy.client.test_connection import agent_with

OPTIONS = SimpleNamespace(
    project_name=None,
    at=None,
    snapshot=None,
    from_cluster=None,
    node=None,
    scope="lost",
    stored=False,
    before=None,
    allow_empty=False,
    dry_run=False,
    yes=True,
)


def restore_with(states, monkeypatch):
    nodes = {"a": {"self": True}} | {name: {"state": state} for name, state in states.items()}
    agent = agent_with({"/v1/status": {"partition": {"majority": False}}, "/v1/nodes?brief=1": nodes})
    monkeypatch.setattr(backup_restore.Restore, "resume", lambda _: SimpleNamespace(steps=[], copy_of=""))
    backup_restore.restore(SimpleNamespace(transfer=SimpleNamespace(agent=agent)), "shop", OPTIONS)


def test_the_remedy_is_named_at_once_only_if_no_majority_can_return(monkeypatch):
    with pytest.raises(NoLeader, match=r"nothing was changed: .* run `manor node forget b`"):
        restore_with({"b": "dead"}, monkeypatch)
    restore_with({"b": "dead", "c": "suspect"}, monkeypatch)
