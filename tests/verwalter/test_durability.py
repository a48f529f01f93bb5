"""Real daemons acknowledge only what a majority has stored, and recover from a full disk by themselves."""

import signal
from types import SimpleNamespace

import pytest

from manor.deploy.client import wait
from manor.deploy.client.connection import Connection
from manor.deploy.deployment.execute.publish_release import publish_release
from manor.deploy.deployment.plan.release_diff import differs
from manor.host.kernel import mounts
from manor.http.client import Client, Refused
from manor.http.trust.keys import generate_key
from manor.image_delivery.progress import LinesDisplay
from manor.model.actions import ActionResult, Remove
from manor.model.delivery_errors import NameTaken
from manor.model.responses import RoleInfo
from tests import busy_mounts
from tests.deploy.compose.unbuilt_release import release_with
from tests.verwalter.cluster import ALONE, running_cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.system

SCALE = {"role": "site", "action": "scale", "daemon": "web", "count": 5}


@pytest.fixture
def pair(tmp_path):
    (tmp_path / "cluster.key").touch(mode=0o600)
    (tmp_path / "cluster.key").write_text(generate_key() + "\n")
    with running_cluster(tmp_path, "alpha", "beta") as cluster:
        cluster.wait_stable()
        yield cluster


def release(image, version="v2.1"):
    return release_with({"daemons": {"web": {"image": image}}}, name="site", version=version)


def test_an_action_that_only_the_leader_has_is_not_acknowledged(pair):
    leader = pair.wait_leader()
    assert pair.ask(leader, "action", SCALE)[0] == 200
    pair.signal(min(set(pair.names) - {leader}), signal.SIGSTOP)
    status, response = pair.ask(leader, "action", SCALE | {"count": 6})
    assert (status, response["code"]) == (504, "unconfirmed")


@pytest.mark.slow
def test_a_command_outlasts_the_end_of_the_leadership_that_got_its_action(pair):
    leader = pair.wait_leader()
    (follower,) = set(pair.names) - {leader}
    agent, codes = Client(f"{pair.address[leader]}:{pair.port}"), []

    def send_action(action):
        try:
            return agent.send_action(action)
        except Refused as refusal:
            codes.append(refusal.document.get("code"))
            pair.signal(follower, signal.SIGCONT)
            raise

    pair.signal(follower, signal.SIGSTOP)
    response = Connection(SimpleNamespace(send_action=send_action)).submit(Remove(role="site"))
    assert codes[0] == "unconfirmed"
    assert response == ActionResult(message="removed")
    wait_until(
        lambda: all(pair.ask(name, "schedule")[1]["data"]["roles"]["site"]["version"] is None for name in pair.names)
    )


@pytest.mark.slow
def test_a_command_names_the_full_disk_that_cannot_store_its_action(tmp_path, monkeypatch):
    monkeypatch.setattr(wait, "RESTART_WITHIN_S", 1)
    state = tmp_path / "alpha/var"
    state.mkdir(parents=True)
    mounts.mount("state", state, "tmpfs", 0, "size=1m")
    try:
        with running_cluster(tmp_path, "alpha") as cluster:
            cluster.wait_stable()
            with pytest.raises(OSError, match="No space"):
                (state / "filler").write_bytes(bytes(2**20))
            lines = []
            connection = Connection(Client(f"{cluster.address['alpha']}:{cluster.port}"), lines.append)
            with pytest.raises(Refused, match="may not last, because alpha cannot write to its disk"):
                connection.submit(Remove(role="site"))
            assert "waiting for the change to be stored" in lines
    finally:
        mounts.unmount(state, lazy=True)


@pytest.mark.slow
def test_two_deployers_never_share_a_version_name(pair):
    agent, stored = Client(f"{pair.address['alpha']}:{pair.port}"), pair.directory / "alpha/etc/runtime/site"
    pair.write("beta", "runtime/site/v2.1.yaml", "daemons: {web: {image: theirs}}\n")
    with pytest.raises(NameTaken):
        publish_release(agent, release("ours"), LinesDisplay(), renumber=False)
    ours = publish_release(agent, release("ours"), LinesDisplay(), renumber=True)
    assert [path.stem for path in stored.glob("v*") if "ours" in path.read_text()] == [ours.version] == ["v2.2"]
    pair.kill("beta")
    with pytest.raises(Refused, match="only 1 of 2 nodes"):
        agent.send("PUT", "/v1/delivery/runtime/site/v3?majority=1", b"{}")
    assert not differs(agent, ours, RoleInfo(version="v2.2"))
    assert differs(agent, ours, RoleInfo(version="v3")), "this node has not received the running release yet"
    assert not (stored / "v3.yaml").exists()


def test_a_failed_log_disk_stops_no_rendering_and_its_error_clears(tmp_path):
    logs, left = tmp_path / "alpha/log", tmp_path / "alpha/var/schedules/.tmp.of-a-killed-daemon"
    for directory in (logs, left.parent):
        directory.mkdir(parents=True)
    left.touch()
    mounts.mount("logs", logs, "tmpfs", 0, "size=1m")
    try:
        with running_cluster(tmp_path, "alpha", settings=ALONE) as cluster:
            wait_until((rendered := tmp_path / "alpha/rendered.txt").exists)
            assert not left.exists()
            wait_until(lambda: cluster.ask("alpha", "logs/deployments")[1])
            busy_mounts.make_read_only(logs)
            assert cluster.ask("alpha", "action", SCALE)[0] == 200
            wait_until(lambda: '"instances":5' in rendered.read_text().replace(" ", ""), tolerate=FileNotFoundError)
            wait_until(lambda: "Read-only" in cluster.status("alpha")["errors"].get("disk", ""))
            mounts.mount("logs", logs, "tmpfs", mounts.MS_REMOUNT)
            wait_until(lambda: "disk" not in cluster.status("alpha")["errors"])
    finally:
        mounts.unmount(logs, lazy=True)
