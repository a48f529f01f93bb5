"""Responses that differ by release. A 404 is blamed on a node's age only if its report says so."""

from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from manor.cli.access import certificate
from manor.client.connection import Connection
from manor.config.errors import ManorError
from manor.deployment.execute.shipped_updates import fetch_shipped_notices
from manor.features import Feature
from manor.http.client import Refused
from manor.model.actions import ActionResult
from manor.model.reports import NodeReport
from manor.model.responses import NodeInfo
from manor.verwalter.images import routes
from manor.volume_operations import access
from manor.volume_operations.remove import VolumeRemoval
from tests.client.responses import decoding_method
from tests.verwalter.scheduler.inputs import members_of

OLD = NodeReport(id="a", hostname="a", at=0)
NEW = NodeReport(id="a", hostname="a", at=0, features=list(Feature))
refusals = pytest.mark.parametrize(
    ("report", "status", "blames_age"), [(OLD, 404, True), (NEW, 404, False), (None, 404, False), (OLD, 500, False)]
)


@dataclass
class Agent:
    report: NodeReport | None
    status: int
    answer_within_s: float = 1

    @decoding_method
    def get(self, path):
        node, dead = NodeInfo(state="alive", report=self.report), NodeInfo(state="dead", report=OLD)
        responses = {
            "/v1/nodes?brief=1": {"a": node, "b": dead},
            "/v1/roles": {"shop": {"nodes": ["a"]}},
            "/v1/whoami": {"name": "ci", "role": "admin"},
        }
        return responses.get(path) or self.send()

    def send(self, *_):
        raise Refused("the cause", self.status, {"error": "the cause"})


@refusals
def test_a_refused_certificate_request(report, status, blames_age):
    options = SimpleNamespace(action="remove", arguments=["example.com"])
    with pytest.raises(ManorError, match="manor on a is too old for certificates" if blames_age else "^the cause$"):
        certificate._run(SimpleNamespace(agent=Agent(report, status), options=options))


@refusals
def test_a_refused_volume_removal(monkeypatch, report, status, blames_age):
    monkeypatch.setattr("manor.trust.tokens.Identity.deletes_volumes", True)
    monkeypatch.setattr("manor.volume_operations.remove.fetch_storage", lambda agent: SimpleNamespace(pool=None))
    removal = VolumeRemoval(SimpleNamespace(agent=Agent(report, status)), "shop/data", stays_pinned=False)
    with pytest.raises(ManorError, match="manor on a is too old to delete" if blames_age else "^a: the cause$"):
        removal.delete("a")


@refusals
def test_a_refused_log_of_shipped_files(report, status, blames_age):
    [notice] = fetch_shipped_notices(Agent(report, status), "shop", 0)
    assert ("manor on a may replace a database" if blames_age else "(the cause)") in notice


@pytest.mark.parametrize("response", [{"message": "p/a p/b"}, {"message": "reworded", "volumes": ["p/a", "p/b"]}])
def test_the_volumes_that_move_together(monkeypatch, response):
    monkeypatch.setattr(Connection, "submit", lambda *_: ActionResult(**response))
    assert access.VolumeAccess(None, None, print).check_move("p/a", "a") == ["p/a", "p/b"]


@pytest.mark.parametrize(
    ("failed", "error", "state"),
    [
        (["p/app.1"], "reworded", "failed"),
        (["p/app.2"], "p/app.2: needs p/app.1: missing", "waiting"),
        (None, "p/app.1: no space", "failed"),
        (None, "p/app.2: no space", "waiting"),
    ],
)
def test_a_failed_image(monkeypatch, failed, error, state):
    report = {"default_sandbox": True, "errors": {"delivery": error}, "failed_deliveries": failed}
    monkeypatch.setattr(routes, "list_members", lambda *_: members_of({"a": {"report": report}}))
    assert routes.image_status(None, None, "p", "app.1")["a"]["state"] == state
