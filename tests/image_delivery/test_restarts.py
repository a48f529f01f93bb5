"""Delivery to real daemons that crash and restart in the middle of it."""

import contextlib
import shutil

import pytest
from msgspec.structs import replace

from manor.deploy.client import wait
from manor.deploy.client.connection import Connection
from manor.deploy.client.push import DEFAULT_TRANSPORT, Options, push
from manor.deploy.deployment.execute import upload
from manor.deploy.deployment.plan.release_diff import differs
from manor.http.client import Client, NoConnection
from manor.http.trust.keys import generate_key
from manor.image_delivery.layers import LAYER_FILE, LayerFile
from manor.image_delivery.manifest import build
from manor.image_delivery.progress import LinesDisplay
from manor.model.responses import RoleInfo
from tests.deploy.compose.unbuilt_release import release_with
from tests.image_delivery.test_push import make_image
from tests.verwalter.cluster import Cluster, with_sandbox
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("restarts")
    (directory / "cluster.key").touch(mode=0o600)
    (directory / "cluster.key").write_text(generate_key())
    with contextlib.closing(Cluster(directory, ("alpha", "beta", "gamma"))) as cluster:
        with_sandbox(cluster)
        cluster.start()
        yield cluster


def settle(cluster):
    """Return the leader and both followers, once each of them sees all reports."""
    for name in cluster.names:
        wait_until(
            lambda name=name: sum(bool(one["report"]) for one in (cluster.ask(name, "nodes")[1] or {}).values()) == 3
        )
    leader = cluster.wait_leader()
    return leader, *(name for name in cluster.names if name != leader)


def restart(cluster, name):
    cluster.kill(name)
    cluster.start(name)


def push_with_faults(cluster, entry, image, version, faults, **options):
    """`faults` maps a delivery route to a function that runs just before the first request to it."""

    class Interrupted(Client):
        def ask(self, method, path, *arguments, **keywords):
            faults.pop(path.removeprefix("/v1/delivery/").partition("/")[0], lambda: None)()
            return super().ask(method, path, *arguments, **keywords)

    defaults = {"role": "site", "version": version, "metadata": {"daemons": {}}, "timeout_s": 200}
    agent = Interrupted(f"{cluster.address[entry]}:{cluster.port}")
    status = push(Options(image=image, sandbox="site", name=version, **defaults | options), agent, LinesDisplay())
    assert not faults
    return status


def assert_delivered(cluster, image, version):
    for name in cluster.names:
        assert build(cluster.directory / name / "images" / version) == build(image)
        wait_until((cluster.directory / name / f"etc/runtime/site/{version}.yaml").exists)


def test_the_leader_gets_a_release_and_an_image_that_it_missed(cluster, tmp_path):
    leader, first, second = settle(cluster)
    image = make_image(tmp_path, 5, "missed")
    assert push_with_faults(cluster, first, image, "v2", {}, metadata=None, nodes=(first, second)) == 0
    for name in (first, second):
        cluster.write(name, "runtime/site/v2.yaml", "daemons: {web: {image: v2, config: /config/web.yaml}}\n")
    action = {"role": "site", "action": "force_version", "version": "v2"}
    wait_until((cluster.directory / leader / "etc/runtime/site/v2.yaml").exists)
    wait_until(lambda: (cluster.ask(leader, "action", action)[1] or {}).get("ok"))
    wait_until((cluster.directory / leader / "images/v2").exists)
    assert_delivered(cluster, image, "v2")


def test_a_push_just_after_an_election_reaches_every_node(cluster, tmp_path):
    leader, _, _ = settle(cluster)
    image = make_image(tmp_path, 5, "election")
    responses = []

    class NewLeader(Client):
        def get(self, path, into):
            found = super().get(path, into)
            if path == "/v1/nodes" and not responses:
                found = {name: one if name == leader else replace(one, report=None) for name, one in found.items()}
                responses.append(found)
            return found

    agent = NewLeader(f"{cluster.address[leader]}:{cluster.port}")
    assert push(Options(image=image, sandbox="site", name="v20"), agent, LinesDisplay()) == 0
    assert responses
    for name in cluster.names:
        assert build(cluster.directory / name / "images/v20") == build(image)


def test_the_entry_node_restarts_before_every_step(cluster, tmp_path):
    _, entry, _ = settle(cluster)
    image = make_image(tmp_path, 5, "entry")
    (image / "config").mkdir(mode=0o700)
    (image / "config/image.yaml").touch()
    faults = dict.fromkeys(
        ("begin", "objects", "commit", "spread", "status", "runtime"), lambda: restart(cluster, entry)
    )
    assert push_with_faults(cluster, entry, image, "v3", faults) == 0
    assert_delivered(cluster, image, "v3")


def test_a_deployment_survives_a_lost_connection_at_each_request(cluster, tmp_path, monkeypatch):
    entry, _, _ = settle(cluster)
    image, other, failed = make_image(tmp_path / "a", 5, "a"), make_image(tmp_path / "b", 5, "b"), set()

    def fail_once(key):
        if key not in failed:
            failed.add(key)
            raise NoConnection("Connection reset by peer")

    class Restarting(Client):
        def ask(self, method, path, *arguments, **keywords):
            fail_once((method, path))
            if path == "/v1/nodes":  # each image reads it again
                failed.remove((method, path))
            return super().ask(method, path, *arguments, **keywords)

    def open_channel(_cluster):
        fail_once("channel")
        return agent, DEFAULT_TRANSPORT

    monkeypatch.setattr(upload, "open_upload_channel", open_channel)
    agent = Restarting(f"{cluster.address[entry]}:{cluster.port}")
    release = release_with({"daemons": {}}, image, "v21", name="site", version="v21")
    release = replace(release, other_images={"v21.other": other})
    assert isinstance(Connection(agent).get("/v1/roles"), dict)
    upload.deliver(None, release, LinesDisplay())
    assert_delivered(cluster, image, "v21")
    assert not differs(agent, release, RoleInfo(version="v21"))


def built(tmp_path, name, *below):
    (root := tmp_path / ".roots" / name / "root").mkdir(parents=True)
    (root / "name").write_text(name)
    (root / LAYER_FILE).write_bytes(bytes(LayerFile(below)))
    for file in ("uid_map", "gid_map"):
        (root.parent / file).write_text("0 0 1\n")
    (root.parent / "files").touch()
    return root


def test_a_node_that_missed_a_layer_fetches_it_for_the_image_above(cluster, tmp_path):
    entry, other, returned = settle(cluster)
    layer, image = built(tmp_path, "missed.1"), built(tmp_path, "v24", "missed.1")
    assert push_with_faults(cluster, entry, layer, "missed.1", {}, metadata=None, nodes=(entry, other)) == 0
    assert push_with_faults(cluster, entry, image, "v24", {}, metadata=None, timeout_s=60) == 0
    assert build(cluster.directory / returned / "images/missed.1") == build(layer)


def test_a_layer_that_is_collected_during_the_upload_is_sent_again(cluster, tmp_path, monkeypatch):
    entry, _, _ = settle(cluster)

    def holders():
        return sum(one["state"] == "ready" for one in cluster.ask(entry, "delivery/status/site/old.1")[1].values())

    def push_and_collect(options, *arguments):
        sent.append(options.name)
        if options.name == "new.1":
            for name in cluster.names:
                shutil.rmtree(cluster.directory / name / "images/old.1")
            wait_until(lambda: holders() == 0, "the reports")
        assert sent == ["new.1", "old.1", "v22"][: len(sent)]
        return push(options, *arguments)

    old, _ = built(tmp_path, "old.1"), built(tmp_path, "new.1")
    sent, image = [], built(tmp_path, "v22", "old.1", "new.1")
    agent = Client(f"{cluster.address[entry]}:{cluster.port}")
    assert push(Options(image=old, sandbox="site"), agent, LinesDisplay()) == 0
    wait_until(lambda: holders() == 3, "the reports")
    monkeypatch.setattr(upload, "open_upload_channel", lambda _cluster: (agent, DEFAULT_TRANSPORT))
    monkeypatch.setattr(upload, "push", push_and_collect)
    upload.deliver(None, release_with({"daemons": {}}, image, "v22", name="site", version="v22"), LinesDisplay())
    assert_delivered(cluster, image, "v22")
    assert all((cluster.directory / name / "images/old.1/name").exists() for name in cluster.names)


def test_the_sender_does_not_sleep_while_an_image_spreads(cluster, tmp_path, monkeypatch):
    _, entry, _ = settle(cluster)
    image, pauses = make_image(tmp_path, 5, "awake"), []
    monkeypatch.setattr(wait.clock, "sleep", pauses.append)
    assert push_with_faults(cluster, entry, image, "v23", {}) == 0
    assert pauses == []
    assert_delivered(cluster, image, "v23")
    assert cluster.ask(entry, "delivery/status/site/v23?ready=all")[0] == 400


def test_other_nodes_restart_before_and_during_their_fetch(cluster, tmp_path):
    entry, first, second = settle(cluster)
    image = make_image(tmp_path, 5, "others")

    def lose_the_fetch():
        cluster.kill(second)
        objects.with_name("hidden").rename(objects)
        cluster.start(second)

    def stall_fetches():
        objects.rename(objects.with_name("hidden"))
        restart(cluster, first)

    objects = cluster.directory / entry / "images/.objects"
    faults = {"spread": stall_fetches, "status": lose_the_fetch, "runtime": lambda: restart(cluster, first)}
    assert push_with_faults(cluster, entry, image, "v4", faults) == 0
    assert_delivered(cluster, image, "v4")


def test_other_contents_under_the_same_name_do_not_count_as_delivered(cluster, tmp_path, capsys):
    entry, other, _ = settle(cluster)
    old, new = (make_image(tmp_path / text, 5, text) for text in ("old", "new"))
    assert push_with_faults(cluster, other, old, "v5", {}, metadata=None, nodes=(other,)) == 0
    wait_until(lambda: cluster.ask(entry, "delivery/status/site/v5")[1][other]["id"])
    assert push_with_faults(cluster, entry, new, "v5", {}) == 1
    assert f"{other}: failed: an image of this name exists there" in capsys.readouterr().out


def test_a_node_that_dies_is_skipped(cluster, tmp_path, capsys):
    entry, victim, _ = settle(cluster)

    def die():
        cluster.kill(victim)
        for name in cluster.names:
            cluster.states(name, {victim: "dead"})

    try:
        assert push_with_faults(cluster, entry, make_image(tmp_path, 5, "dies"), "v6", {"spread": die}) == 0
    finally:
        for name in cluster.names:
            cluster.states(name, {})
        cluster.start(victim)
    assert f"{victim} or its verwalter is down; it fetches" in capsys.readouterr().out
