"""`manor rollback` names the migration that it leaves running."""

from types import SimpleNamespace

import msgspec
import pytest

from manor.deploy.client.connection import Connection
from manor.deploy.deployment.execute import follow
from manor.deploy.deployment.execute.verifier import verify_goals
from manor.deploy.deployment.plan.goal import Goal
from manor.deploy.deployment.session import Session


@pytest.mark.parametrize(("slot", "ended", "warns"), [("b", None, True), ("b", 5, False), ("a", None, False)])
def test_only_a_running_job_of_the_abandoned_release_is_named(monkeypatch, slot, ended, warns):
    run = {"command": "migrate", "host": "n1", "started_ts": 0, "deadline_ts": 9, "slot": slot}
    slots = {"a": {"version": "v1", "daemons": {}, "commands": {}}}
    state = {"version": "v1", "version_ts": 0, "slots": slots, "runs": {"id": run}}
    report = {"id": "n1", "hostname": "n1", "at": 0, "jobs": {"id": {"status": "any", "ended": ended}}}
    responses = {"/v1/schedule": {"data": {"state": {"shop": state}}}, "/v1/nodes": {"n1": {"report": report}}}
    agent = SimpleNamespace(get=lambda path, kind=object: msgspec.convert(responses[path], kind))
    monkeypatch.setattr(follow, "follow_releases", lambda *_: None)
    lines = []
    verify_goals(
        Session(Connection(agent), SimpleNamespace(say=lines.append), object()),
        [Goal(project="shop", version="v1", is_rollback=True)],
    )
    assert ["`migrate` of the abandoned release is still running on n1" in line for line in lines] == [True] * warns
