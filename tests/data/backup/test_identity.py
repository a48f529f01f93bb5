"""A node's backups follow the identity of its volumes, and its own name in the cluster."""

import json
import os
import shutil
import socket
from functools import partial

import msgspec
import pytest

from manor.data.backup import daemon, leader_contact, on_node, take
from manor.data.backup import node as node_module
from manor.data.backup.model import BackupFailed
from manor.data.backup.protocol import Measure, RemoveSnapshot
from manor.deploy.provision.clusters import Cluster, Host
from manor.host.backup_settings import Repository
from manor.host.volumes.presence import Label, OutdatedCopy, write_label
from manor.http.client import Client
from manor.model.backup_status import LATE_AFTER_MS, report_backups
from manor.verwalter.backup_files import read_backup_status
from tests.data.backup.test_node import KEY, configure, make_node, node  # noqa: F401
from tests.deploy.client.responses import decoding_method

FOLLOWER = {"leader": {"hostname": "b"}, "schedule_id": "80cd", "partition": {"majority": True}}


def schedule_pin(on, **fields):
    pins = {KEY: {"host": on.name, "ts": 1, "exists": True, **fields}}
    on.schedule_file.write_bytes(msgspec.json.encode({"data": {"state": {"_cluster": {"volumes": pins}}}}))


@pytest.mark.system
@pytest.mark.slow
def test_the_backup_of_a_deleted_volume_stays_until_it_is_removed(node):  # noqa: F811
    schedule_pin(node, id="first")
    (file := node.target(KEY).path / "rows").write_bytes(os.urandom(1 << 20))
    take.back_up(node, KEY)
    file.unlink()
    schedule_pin(node, id="second", ts=2, oldest_copy=2)
    daemon.publish_due_times(node)
    assert report_backups(read_backup_status(node.status_file), [KEY]).newest == {}
    take.back_up(node, KEY)
    assert not take.apply_retention(node, KEY)

    full, empty = node.restic().snapshots(KEY)
    assert [(snapshot.volume_id, snapshot.generation, snapshot.size >> 20) for snapshot in (full, empty)] == [
        ("first", 1, 1),
        ("second", 2, 0),
    ]
    assert on_node.perform(node, Measure(volume=KEY, snapshot=full.record())).space.needed >> 20 == 1
    on_node.perform(node, RemoveSnapshot(snapshot=full.record()))
    assert node.restic().snapshots(KEY) == [empty]

    write_label(file.parent, Label(id="first", generation=1))
    with pytest.raises(OutdatedCopy):
        take.back_up(node, KEY)


@pytest.mark.parametrize("lack", [{}, {"leader": None}, {"schedule_id": None}, "stopped"])
def test_a_node_that_is_cut_off_deletes_no_backup(tmp_path, monkeypatch, lack):
    own, expired = make_node(tmp_path), []
    configure(own, "old")
    schedule_pin(own)
    own.update_status(KEY, last_attempt=daemon.now_ms() + 30_000, retention_retry=1)
    monkeypatch.setattr(daemon, "expire_backups", lambda _, keys: expired.extend(keys))
    monkeypatch.setattr(leader_contact, "sign_as_this_machine", lambda: lambda *_: "signature")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setattr(leader_contact, "Client", partial(Client, default_port=closed.getsockname()[1]))
        if lack != "stopped":
            monkeypatch.setattr(Client, "get", decoding_method(lambda *_: FOLLOWER | lack))
        daemon.take_due_backups(own)
    assert expired == ([] if lack else [KEY])


def test_commands_pass_over_a_node_that_hears_the_leader_but_lacks_its_schedule(monkeypatch):
    statuses = {"a": FOLLOWER | {"schedule_id": None}, "b": FOLLOWER}
    monkeypatch.setattr(Cluster, "agent", lambda _, host, port: Client(host.name))
    monkeypatch.setattr(Client, "get", decoding_method(lambda client, _: statuses[client.url]))
    hosts = tuple(Host(login=name, name=name, address=name) for name in statuses)
    cluster = Cluster.of_host("a")
    cluster.file.hosts = hosts
    assert cluster.any_agent().url == "b"


@pytest.mark.parametrize(
    ("old_id", "location", "new_id", "counts"),
    [
        ("1", "/b", "2", False),
        ("1", "/a", "2", False),
        ("", "/b", "2", False),
        ("1", "/b", "1", True),
        ("", "/a", "1", True),
    ],
)
def test_backups_count_only_while_their_repository_is_in_use(tmp_path, old_id, location, new_id, counts):
    own = make_node(tmp_path)
    own.update_status(KEY, last_good=5)
    for place, id in (("/a", old_id), (location, new_id)):
        config = {"repository": {"location": place, "key": "k"}, "cluster": "c", "repository_id": id}
        own.config_file.write_text(json.dumps(config))
        daemon.publish_due_times(own)
    report = report_backups(read_backup_status(own.status_file), [KEY])
    assert (KEY in report.newest) == counts
    assert (report.repository_since < 5) == counts


def test_a_renamed_machine_keeps_its_name_in_the_cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(node_module, "_STORAGE", tmp_path)
    (tmp_path / "volumes.json").write_text(json.dumps({"node": "its-first-name"}))
    assert node_module.Node().name == "its-first-name"


def test_no_backup_is_expected_from_before_they_were_enabled(tmp_path):
    own = make_node(tmp_path)
    configure(own, "old")
    daemon.publish_due_times(own)
    assert read_backup_status(own.status_file).expected_since == 0
    os.utime(own.config_file, (1, 1))
    daemon.publish_due_times(own)
    age = node_module.now_ms() - read_backup_status(own.status_file).expected_since
    assert LATE_AFTER_MS <= age < LATE_AFTER_MS + 26 * 3_600_000


@pytest.mark.parametrize("was_followed", [False, True])
def test_backups_of_an_unidentified_repository_stop_counting_once_it_is_recreated(tmp_path, was_followed):
    own = make_node(tmp_path)
    config = {"repository": {"location": "/a", "key": "k"}, "cluster": "c"}

    def counts(**settings):
        own.config_file.write_text(json.dumps(config | settings))
        own.follow_repository()
        return KEY in report_backups(read_backup_status(own.status_file), [KEY]).newest

    own.update_status(KEY, last_good=5)
    assert not was_followed or counts()
    assert not counts(repository_id="2", is_recreated=True)
    own.update_status(KEY, last_good=6)
    assert counts(repository_id="2", is_recreated=True)


@pytest.mark.system
@pytest.mark.slow
def test_a_backup_that_is_removed_or_without_its_repository_is_no_longer_reported(node):  # noqa: F811
    def reported():
        report = report_backups(read_backup_status(node.status_file), [KEY])
        return (report.newest[KEY].ts if report.newest else None), report.voided.get(KEY, 0)

    schedule_pin(node, id="first")
    (node.target(KEY).path / "rows").touch()
    *_, last = (take.back_up(node, KEY) for _ in range(3))
    first, second, third = node.restic().snapshots(KEY)
    on_node.perform(node, RemoveSnapshot(snapshot=second.record()))
    assert reported() == (last.time, 0)
    on_node.perform(node, RemoveSnapshot(snapshot=third.record()))
    assert reported()[0] == first.time < last.time < reported()[1]
    on_node.perform(node, RemoveSnapshot(snapshot=first.record()))
    assert reported()[0] is None

    last = take.back_up(node, KEY)
    assert reported()[0] == last.time
    shutil.rmtree(node.config().repository.location)
    with pytest.raises(BackupFailed):
        take.back_up(node, KEY)
    assert reported()[0] is None and reported()[1] > last.time


@pytest.mark.parametrize(
    ("location", "is_local"),
    [
        ("sftp:store@127.0.0.1:/backups", True),
        ("sftp://store@localhost:2222//backups", True),
        ("s3:http://127.0.0.2:9000/bucket", True),
        ("sftp:store@alias.test:/backups", True),
        ("sftp:store@storage.example.com:/backups", False),
        ("s3:s3.example.com/bucket", False),
        ("s3:https://192.0.2.200/bucket", False),
    ],
)
def test_a_repository_at_the_nodes_own_address_is_not_off_site(tmp_path, monkeypatch, location, is_local):
    look_up = socket.getaddrinfo

    def without_dns(host, port, **options):
        return look_up(host.replace("alias.test", "127.0.1.1"), port, flags=socket.AI_NUMERICHOST, **options)

    monkeypatch.setattr(socket, "getaddrinfo", without_dns)
    assert make_node(tmp_path).has_local_repository(Repository(location=location, key="k")) == is_local
