"""Deployments and rollbacks are announced once each."""

import json

import msgspec
import pytest

from manor.cantal.alerting import announcements
from manor.cantal.alerting.failover import AlertingSnapshot, Replica
from manor.cantal.alerting.outbox import Policy
from manor.cantal.alerting.receivers import Notification
from manor.model.role_state import RoleState
from manor.model.views.announcements import list_announcements
from manor.model.views.events import ReleaseEvent
from tests.cantal.agent_runner import Agent, running
from tests.cantal.integrations.test_integrations import target  # noqa: F401
from tests.verwalter.cluster import ALONE, running_cluster
from tests.waiting import wait_until


def announce(history, **state):
    """`history` is like `v2 started, v2 current`. Returns what an agent reads."""
    steps = (step.split(" ", 1) for step in history.split(", "))
    events = [
        ReleaseEvent(at=at, version=version, kind=kind, reason="500s" if kind == "failed" else None)
        for at, (version, kind) in enumerate(steps)
    ]
    listed = list_announcements("shop", events, RoleState(**{"version": "v1", "version_ts": 0, "slots": {}, **state}))
    return msgspec.convert(msgspec.to_builtins(listed), list[announcements.Announcement])


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        ("v1 started, v1 current", []),
        ("v2 started", []),
        ("v2 started, v2 current, v2 judged", ["v2 is deployed"]),
        ("v2 started, v2 failed", ["v2 is being rolled back automatically: 500s"]),
        (
            "v2 started, v2 current, v1 started, v2 rolled back, v1 current",
            ["v2 is deployed", "v2 is being rolled back by an operator"],
        ),
    ],
)
def test_what_follows_a_first_deployment(history, expected):
    messages = [entry.message.removeprefix("shop: ") for entry in announce(f"v1 current, {history}")]
    assert messages == ["v1 is deployed", *expected]


def test_a_first_version_that_never_came_up_was_not_deployed():
    assert announce("v1 current", unproven=True) == []
    (fixed,) = announce("v1 current, v2 current", version="v2")
    title, body = Notification([fixed.as_alert(0)], "http://n1", {}, "n1").as_text()
    assert title == "shop: v2 is deployed"
    assert body.splitlines()[2:] == ["INFO shop: v2 is deployed", "  command: manor releases -p shop"]


def test_the_next_sender_knows_what_was_sent():
    def start(run, since):
        replica = Replica(run, lambda: 0.0)
        replica.configure([], {"chat": Policy(0, 60)})
        replica.outboxes["chat"].log.releases = announcements.AnnouncementLog(since)
        return replica

    def follow(follower, leader):
        election = follower.elect(["leader"])
        poll = next(election)
        with pytest.raises(StopIteration):
            while True:
                response = msgspec.msgpack.encode(leader.serve(poll.handover))
                poll = election.send(msgspec.msgpack.decode(response, type=AlertingSnapshot))

    listed = _, sent, missed = announce("v1 current, v2 started, v2 current, v2 failed")
    leader, follower, restarted = start("a", since=1), start("b", since=1), start("c", since=99)
    log = leader.outboxes["chat"].log
    log.releases = log.releases.with_sent(sent)
    follow(follower, leader)
    assert follower.outboxes["chat"].log.releases.unsent(listed) == [missed]
    follow(follower, restarted)
    assert restarted.outboxes["chat"].log.releases.unsent(listed) == [missed]


@pytest.mark.system
@pytest.mark.slow
def test_a_webhook_gets_each_once_although_verwalter_restarts(tmp_path, target):  # noqa: F811
    def received():
        alerts = [alert for body in list(target.written) for alert in json.loads(body)["alerts"]]
        return [alert["annotations"]["summary"] for alert in alerts if alert["labels"]["alertname"] == "ManorRelease"]

    def act(**action):
        wait_until(lambda: (cluster.ask("alpha", "action", {"role": "site", **action})[1] or {}).get("ok"))

    receiver = {"webhook": f"http://127.0.0.1:{target.server_address[1]}/", "deployments": True}
    (tmp_path / "receivers.json").write_text(json.dumps({"hook": receiver}))
    with running_cluster(tmp_path, "alpha", settings=ALONE) as cluster:
        cluster.wait_stable()
        wait_until(lambda: cluster.ask("alpha", "announcements")[1], "the first version, which precedes the receiver")
        flags = (
            f"--verwalter-url={cluster.address['alpha']}:{cluster.port}",
            f"--receivers-file={tmp_path}/receivers.json",
        )
        agent = Agent(tmp_path, 1, *flags)
        with running(agent):
            agent.prometheus("alerts")  # alerting has started
            cluster.write("alpha", "runtime/site/v2.yaml", "daemons: {web: {image: site.v2}}")
            act(action="force_version", version="v2")
            wait_until(received, within_s=120)
            cluster.kill("alpha")
            cluster.start("alpha")
            cluster.wait_stable()
            act(action="rollback")
            wait_until(lambda: received()[1:], within_s=120)
    assert received() == ["site: v2 is deployed", "site: v2 is being rolled back by an operator"]
