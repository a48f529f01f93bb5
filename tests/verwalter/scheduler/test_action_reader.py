"""An action has one form on the wire, and the scheduler reads it back or names what is wrong with it."""

import pytest

from manor.model import actions, cluster_actions
from manor.model.actions import ActionResult, read_result
from manor.verwalter.scheduler.roles.action_reader import read_cluster_action, read_role_action
from tests.verwalter.scheduler.simulated_cluster import answer_to, simulate, site


@pytest.mark.parametrize(
    ("action", "fields"),
    [
        (actions.Rollback(role="site"), {"action": "rollback"}),
        (actions.Revert(role="site", accepted_hazards=[]), {"action": "revert", "accepted_hazards": []}),
        (actions.StartUpdate(role="site", version="v2", allow_empty=[]), {"action": "start_update", "version": "v2"}),
        (actions.Scale(role="site", daemon="web", count=0), {"action": "scale", "daemon": "web", "count": 0}),
        (actions.AutoUpdate(role="site", on=False), {"action": "auto_update", "on": False}),
        (cluster_actions.DrainNode(node="a"), {"action": "drain_node", "node": "a"}),
        (
            cluster_actions.AllowDomain(domain="a.example.com", project=None),
            {"action": "allow_domain", "domain": "a.example.com", "project": None},
        ),
        (cluster_actions.UnlockVolume(volume="a/b", id="1"), {"action": "unlock_volume", "volume": "a/b", "id": "1"}),
    ],
)
def test_an_action_is_read_as_it_was_written(action, fields):
    document = action.to_document()
    read = read_cluster_action if action.role == "_cluster" else read_role_action
    assert document == {"role": action.role, **fields}
    assert read(document | {"of_a_newer_client": 1}) == action


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"action": "start_update"}, "unknown version `None`; known are v1"),
        ({"action": "auto_update", "on": "yes"}, "`on` has to be true or false"),
        ({"action": "scale", "counts": {"web": True}}, "count `True` is not a number"),
        ({"action": "scale", "counts": {}}, "`counts` has to be an object"),
        ({"action": "maintenance", "on": True, "daemons": "web"}, "`daemons` has to be a list of these: web"),
        ({"action": "rollback", "accepted_hazards": None}, "`accepted_hazards` has to be a list"),
        ({"action": "drain_node", "node": "n1"}, "unknown action `drain_node`; known are `start_update`"),
        ({"role": "_cluster", "action": "restart"}, "unknown action `restart`; known are `drain_node`"),
        ({"role": "_cluster", "action": "drain_node", "node": "n1", "deadline": []}, "`[]` is not a time"),
        ({"role": "_cluster", "action": "cancel_volume_operation"}, "invalid volume operation: Expected `str`"),
    ],
)
def test_a_refusal_names_the_mistake(fields, error):
    play = simulate(site(1))
    play.round()
    assert answer_to(play, **{"role": "site", **fields})["error"].startswith(error)


@pytest.mark.parametrize(
    ("response", "result"),
    [
        (None, None),
        ("done", None),
        ({}, None),
        ({"ok": 0, "hazards": 7, "error": "no"}, ActionResult(ok=False, error="no")),
    ],
)
def test_a_custom_scheduler_may_respond_with_anything(response, result):
    assert read_result(response) == result


def test_the_reason_of_a_custom_scheduler_need_not_be_a_string():
    assert read_result({"ok": False, "error": {"code": 7}}) == ActionResult(ok=False, error="{'code': 7}")
    assert read_result({"ok": True, "message": 7, "error": None}) == ActionResult(message="7")
