"""A node that does not report has not applied a change to its ingress."""

from functools import partial
from types import SimpleNamespace

import pytest

from manor.deploy.client.conditions.ingress import (
    CONFIRMED_WITHIN_S,
    Unconfirmed,
    certificates_served,
    forbidden_routes_closed,
    maintenance_applied,
    routes_withdrawn,
)
from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.wait import Done
from manor.deploy.deployment.execute.ingress_changes import require_withdrawal
from manor.deploy.deployment.release import DeployFailed
from tests.deploy.deployment.test_served_routes import ROUTES

CHANGES = [
    partial(maintenance_applied, "shop", [], True),
    partial(forbidden_routes_closed, "shop", lambda node, route: node == "b"),
    certificates_served,
]


def snapshot(state, waited_s=0.0):
    """Node `a` is too old to tell, and `b` has no report."""
    nodes = {"a": {"report": {"id": "a", "hostname": "a", "at": 0}}, "b": {"state": state}}
    schedule = {"data": {"network": {"ingress": ROUTES}}}
    responses = {"/v1/nodes?brief=1": nodes, "/v1/schedule": schedule, "/v1/certificates": []}
    return ClusterSnapshot.of(responses, waited_s=waited_s)


@pytest.mark.parametrize("condition", CHANGES)
@pytest.mark.parametrize("state", ["alive", "unmanaged", "suspect"])
def test_a_running_node_without_a_report_is_awaited_and_named(condition, state):
    assert condition(snapshot(state)).nodes == ["b"]
    assert condition(snapshot(state, CONFIRMED_WITHIN_S)) == Done(Unconfirmed(running=["b"], dead=[]))


@pytest.mark.parametrize("condition", CHANGES)
def test_a_dead_node_is_named_at_once(condition):
    assert condition(snapshot("dead")) == Done(Unconfirmed(running=[], dead=["b"]))


def test_a_withdrawal_is_awaited_only_where_verwalter_runs():
    assert routes_withdrawn(snapshot("alive")).nodes == ["b"]
    assert routes_withdrawn(snapshot("unmanaged")) == Done(["b"])
    assert routes_withdrawn(snapshot("dead")) == Done([])


def test_a_deployment_fails_while_a_node_may_serve_its_removed_routes():
    connection = SimpleNamespace(wait=lambda condition, **_: condition(snapshot("unmanaged")).value)
    with pytest.raises(DeployFailed, match="the ingress on b has not applied the change"):
        require_withdrawal(SimpleNamespace(reporting_to=lambda _: connection))
