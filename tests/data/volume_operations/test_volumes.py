"""A command's part of saves, loads and moves, with the real scheduler and tar."""

import contextlib
import gzip
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from manor.cli.data.volumes import Volumes
from manor.cli.nodes import removal
from manor.config.errors import ManorError
from manor.data.backup.volume_mount import mount_privately
from manor.data.volume_operations import move
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.load import LoadPlan, LoadRequest, prepare_load, run_load
from manor.data.volume_operations.save import _new_file, write_archive
from manor.data.volume_operations.sources import stage
from manor.data.volume_operations.submission import Operations
from manor.deploy.provision.clusters import Host
from manor.host.volumes.abandoned_locks import read_abandoned_locks
from manor.host.volumes.disk.volume import Volume
from manor.image_delivery.progress import LinesDisplay
from manor.model.actions import ActionResult
from manor.model.responses import Leader, Status
from manor.model.schedule_parts import Schedule
from manor.model.views.volumes import VolumeInfo
from tests.deploy.client.responses import decoding, decoding_method
from tests.deploy.provision.installed_node import installed_node
from tests.verwalter.scheduler.simulated_cluster import after, answer_to, edit_input, running, settle, simulate, site
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = pytest.mark.system
KEY = "site/data"


class Nodes(VolumeAccess):
    """Nodes are directories. In each round, the daemon commits a row wherever it runs."""

    def __init__(self, directory, names=("data",), options=()):
        super().__init__(None, SimpleNamespace(send_action=self.send_action, get=self.get), print)
        self.directory, self.rows = directory, 0
        self.names = names
        self.commands = {}
        self.play = simulate(site(1, f"volumes: [{', '.join(names)}]", *options))
        for host in self.play.machines:
            (directory / host / "sandboxes").mkdir(parents=True)
            (directory / host / "master.yaml").write_text("{}")
            sandbox = f"image-dir: /images\nown-ids: true\nvolumes-dir: {self.data(host).parent}\n"
            (directory / host / "sandboxes/site.yaml").write_text(sandbox)
        self.remote = {host: installed_node(directory / host) for host in self.play.machines}.get
        for name in names:
            self.data("n1", name).mkdir(parents=True)
        edit_input(self.play, self.write_and_report)
        settle(self.play)

    def load(self, key, node, archive):
        self.on_node(node, "extract-gzip", key, stdin=archive)
        self.activate()

    def activate(self):
        """Swap in what is staged on n1. tests/data/transfer has the nodes' workers, which do that in a cluster."""
        Volume(self.data("n1")).activate(self.id)

    def data(self, host, name="data"):
        return self.directory / host / "volumes" / name

    def write_and_report(self, document):
        for host, _ in running(self.play):
            with (self.data(host) / "rows").open("a") as file:
                self.rows += file.write("x")
        for host, node in document["nodes"].items():
            present = [name for name in self.names if self.data(host, name).exists()]
            node["report"]["sandboxes"]["site"]["volumes"] = present

    def send_action(self, action):
        return answer_to(self.play, **action)

    @decoding_method
    def get(self, path):
        if path == "/v1/status":
            return Status(leader=Leader(hostname="n1"))
        if path.startswith("/v1/nodes"):
            report = {"id": "n1", "hostname": "n1", "at": 0, "commands": self.commands}
            return {"n1": {"report": report}}
        return {"data": self.play.round().outcome.data}

    def assert_serves_all_rows_on(self, host):
        settle(self.play)
        assert [where for where, _ in running(self.play)] == [host]
        assert [one for one in self.play.machines if self.data(one).exists()] == [host]
        assert len((self.data(host) / "rows").read_text()) == self.rows


def test_saving_into_a_missing_directory_names_it(tmp_path):
    with pytest.raises(ManorError, match=r"directory \S+/typo: No such"), _new_file(tmp_path / "typo/data.tgz"):
        pass


def test_the_service_runs_on_while_a_job_uses_its_volume(tmp_path, monkeypatch):
    nodes = Nodes(tmp_path)
    nodes.commands["site/cmd.web.7"] = {"since": 0, "job": "site.web.1"}
    monkeypatch.setattr("manor.data.volume_operations.runs.JOB_ENDS_WITHIN_S", 0)
    with pytest.raises(ManorError, match=r"the job web-run-\w+ uses the data"), nodes.stopped([KEY], "a backup"):
        pass
    assert running(nodes.play)


HOLDER = """
import pathlib, sys
from types import SimpleNamespace
from manor.deploy.provision.remote import THIS_MACHINE, Remote
from manor.data.volume_operations import access
access.ABANDONED_LOCKS, access.LEASE_MS = pathlib.Path(sys.argv[1]), 30_000
command = SimpleNamespace(id="holder", remote=lambda _: Remote(THIS_MACHINE))
with access.VolumeAccess.releasing_locks_if_killed(command, "n1"):
    print(flush=True)
    sys.stdin.read()
"""


@pytest.mark.parametrize("is_killed", [True, False])
def test_the_lock_of_a_killed_command_ends_with_its_session(tmp_path, is_killed):
    nodes, abandoned = Nodes(tmp_path), tmp_path / "abandoned"

    def report(document):
        nodes.write_and_report(document)
        document["nodes"]["n1"]["report"]["abandoned_locks"] = read_abandoned_locks(abandoned)

    edit_input(nodes.play, report)
    answer_to(nodes.play, role="_cluster", action="lock_volume", volume=KEY, id="holder")
    words = [sys.executable, "-c", HOLDER, abandoned]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        if is_killed:
            holder.kill()
            wait_until(
                lambda: read_abandoned_locks(abandoned), "the end of its session", within_s=60, tolerate=NODE_ERRORS
            )
    after(nodes.play, 0.2)
    assert bool(running(nodes.play)) == is_killed


def test_a_lock_is_given_up_for_a_server_that_cannot_save(tmp_path):
    nodes = Nodes(tmp_path)

    def report(document):
        nodes.write_and_report(document)
        if not running(nodes.play):
            spared = {"state": "stopping", "image": "", "since": 0, "unsaved": ["data"]}
            document["nodes"]["n1"]["report"]["instances"]["site/web-a.0"] = spared

    edit_input(nodes.play, report)
    with pytest.raises(ManorError, match=r"site/web-a\.0 on n1 has not saved"), nodes.stopped([KEY], "a save"):
        pytest.fail("the volume is archived")
    nodes.assert_serves_all_rows_on("n1")


def add_odd_files(data):
    (data / "a file").write_text("old")
    os.link(data / "a file", data / "hard")
    (data / "link").symlink_to("/etc/passwd")
    os.chown(data, 999, 998)
    data.chmod(0o700)


def assert_odd_files(data):
    assert (data / "hard").samefile(data / "a file") and os.readlink(data / "link") == "/etc/passwd"
    assert (data.stat().st_uid, data.stat().st_gid, data.stat().st_mode & 0o7777) == (999, 998, 0o700)


def test_load_restores_a_saved_archive_and_a_truncated_one_changes_nothing(tmp_path):
    nodes, whole, cut = Nodes(tmp_path), tmp_path / "whole", tmp_path / "cut"
    data = nodes.data("n1")
    add_odd_files(data)
    with whole.open("wb") as file:
        write_archive(nodes, KEY, "n1", file)
    (data / "later").touch()
    cut.write_bytes(whole.read_bytes()[:-20])
    with cut.open("rb") as file, pytest.raises(ManorError, match="unexpected end of file"):
        nodes.load(KEY, "n1", file)
    with pytest.raises(ManorError, match="incomplete"):
        Volume(data).activate(nodes.id)
    nodes.assert_serves_all_rows_on("n1")
    with whole.open("rb") as file:
        nodes.load(KEY, "n1", file)
    assert_odd_files(data)
    assert not (data / "later").exists() and len(list(data.parent.glob(".replaced/*/later"))) == 1


@pytest.mark.parametrize("subpath", ["", "a/b"])
def test_a_mounted_volume_is_not_removed(tmp_path, subpath):
    data, point = tmp_path / "data", tmp_path / "mount point"
    (data / subpath).mkdir(parents=True)
    point.mkdir()
    words = ["unshare", "--mount", "sh", "-ec", 'mount --bind "$0" "$1"; echo; exec cat', data / subpath, point]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as user:
        user.stdout.readline()
        with pytest.raises(ManorError, match=f"in use by process {user.pid}"):
            Volume(data).remove()
    Volume(data).remove()
    assert not data.exists()


def test_a_volume_is_not_loaded_from_itself(tmp_path):
    nodes = Nodes(tmp_path)
    with pytest.raises(ManorError, match="is site/data itself"):
        prepare_load(nodes, LoadRequest(name=KEY, source=Path(f"n1:/var/lib/manor/volumes/{KEY}/")))
    nodes.assert_serves_all_rows_on("n1")


@pytest.mark.parametrize(("kept", "is_doubted"), [("site/.replaced/data.1", False), ("site/.replaced/other.1", True)])
def test_what_a_restore_has_kept_is_not_called_the_wrong_source(tmp_path, kept, is_doubted):
    nodes = Nodes(tmp_path)
    (tmp_path / kept).mkdir(parents=True)
    (tmp_path / kept / "an upload").touch()
    plan = prepare_load(nodes, LoadRequest(name=KEY, source=Path(f"n1:{tmp_path / kept}")))
    assert any("may be the wrong source" in hazard for hazard in plan.hazards) == is_doubted


def test_a_load_gives_way_to_a_later_upload_before_it_involves_the_cluster(tmp_path):
    nodes = Nodes(tmp_path)
    ids = {"first": "0" * 16, "second": "1" * 16}
    for name in ids:
        nodes.id = ids[name]
        (tmp_path / name).mkdir()
        (tmp_path / name / "rows").write_text(name)
        stage(nodes, KEY, "n1", tmp_path / name)

    nodes.id = ids["first"]
    with pytest.raises(ManorError, match="another command is replacing the content of site/data"):
        run_load(nodes, LoadPlan(volume=VolumeInfo(KEY, "n1"), node="n1"))

    nodes.id = ids["second"]
    nodes.activate()
    assert (nodes.data("n1") / "rows").read_text().startswith("second")


def test_a_backup_is_not_taken_for_a_user(tmp_path):
    (data := tmp_path / "data").mkdir()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, preexec_fn=lambda: mount_privately(data, tmp_path)) as backup:
        assert data.samefile(f"/proc/{backup.pid}/cwd/files")
        assert not Volume(data).is_mounted_by(backup.pid)


@pytest.mark.parametrize("place", ["", "n1:", "n2:"])
def test_load_takes_a_directory_here_or_on_a_node_and_a_missing_one_changes_nothing(tmp_path, place):
    nodes, source = Nodes(tmp_path), tmp_path / "docker's data"
    with pytest.raises((ManorError, OSError), match="No such file"):
        stage(nodes, KEY, "n1", Path(f"{place}{source}"))
    nodes.assert_serves_all_rows_on("n1")
    source.mkdir()
    add_odd_files(source)
    stage(nodes, KEY, "n1", Path(f"{place}{source}"))
    nodes.activate()
    assert_odd_files(nodes.data("n1"))
    assert_odd_files(source)


@pytest.mark.parametrize(
    "content", [b"", b"select 1;", b"select 1;" * 999, bytes(2048) + b"disk", bytes(10240)], ids=len
)
def test_a_compressed_file_is_loaded_only_if_it_is_an_archive(tmp_path, content):
    (file := tmp_path / "dump.gz").write_bytes(gzip.compress(content))
    uploads = []
    transfer = SimpleNamespace(say=print, on_node=lambda *words, **_: uploads.append(words))
    with contextlib.suppress(ManorError):
        stage(transfer, KEY, "n1", file)
    assert bool(uploads) == (content == bytes(10240))  # an archive without files


def save_by_command(command, file):
    """Return what the command says, and the actions that it sends."""
    said, actions = [], []
    pins = {KEY: {"host": "n1", "ts": 1}}
    role = {"sandbox": "site", "backup_commands": {"data": {"node": "n1", "instance": "db-a.0", "command": command}}}
    transfer = SimpleNamespace(
        schedule=lambda: Schedule({"roles": {"site": role}, "state": {"_cluster": {"volumes": pins}}}),
        agent=SimpleNamespace(get=decoding(lambda _: {})),
        remote=lambda _: SimpleNamespace(command=lambda _: command),
        watch=lambda *_: None,
        say=said.append,
        warn=lambda message, _remedy: said.append(message),
        apply=actions.append,
    )
    Volumes(transfer).save(SimpleNamespace(name=KEY, last_backup=False, archive=False, file=file, node=None))
    return "\n".join(said), actions


@pytest.mark.parametrize(("command", "cause"), [("false", "failed"), ("true", "is empty"), ("gzip", "is empty")])
def test_a_backup_command_that_fails_or_prints_nothing_is_not_saved(tmp_path, command, cause):
    with pytest.raises(ManorError, match=f"nothing was saved.*{cause}"):
        save_by_command([command], tmp_path / "dump")
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize(("statement", "is_copy"), [("CREATE TABLE t ();", True), ("SET row_security = off;", False)])
def test_a_dump_without_tables_does_not_count_as_a_copy(tmp_path, statement, is_copy):
    dump = f"--\n-- PostgreSQL database dump\n{statement}\n-- PostgreSQL database dump complete"
    if is_copy:
        assert save_by_command(["echo", dump], tmp_path / "dump")[1]
    else:
        with pytest.raises(ManorError, match="has no tables, so it is no copy"):
            save_by_command(["echo", dump], tmp_path / "dump")


@pytest.mark.parametrize(("staged", "shown"), [("", "nothing"), ("data/rows", "'data'"), ("rows", "")])
def test_an_empty_source_or_one_of_the_wrong_level_is_noticed(tmp_path, staged, shown):
    volume = Volume(tmp_path / "data")
    (volume.path / "rows").mkdir(parents=True)
    (volume.hidden(".incoming") / "data" / staged).mkdir(parents=True)
    assert volume.staged_surprise() == (shown and f"its top directory has {shown}, and the volume's has 'rows'")


def test_a_volume_does_not_move_where_its_service_has_no_room(tmp_path):
    nodes = Nodes(tmp_path, options=["resources: {cpu: 2}"])
    nodes.play.machines["n2"].facts = {"capacity": {"cpu": 1}}
    with pytest.raises(ManorError, match="the services of site/data do not fit on n2"):
        Volumes(nodes).move(SimpleNamespace(name="data", node="n2"))
    nodes.assert_serves_all_rows_on("n1")


@pytest.mark.slow
def test_a_move_confirms_each_volume(tmp_path, monkeypatch, capsys):
    nodes = Nodes(tmp_path, ("data", "files"))
    verified = []
    monkeypatch.setattr(Operations, "run", lambda *_: None)
    monkeypatch.setattr(move, "verify_services", lambda _agent, users, _say: verified.extend(users))
    monkeypatch.setattr(move, "working_services", lambda *_: ["site/web"])
    Volumes(nodes).move(SimpleNamespace(name="data", node="n2"))
    assert capsys.readouterr().out.endswith("site/data is on n2\nsite/files is on n2\n")
    assert verified == ["site/web"]


@pytest.mark.slow
def test_a_node_stays_if_a_service_fails_after_its_move(tmp_path, monkeypatch):
    def fail(_agent, services, _say):
        raise ManorError(f"{services[0]} is not ready")

    monkeypatch.setattr(move, "verify_services", fail)
    monkeypatch.setattr(move, "working_services", lambda *_: ["site/web"])
    monkeypatch.setattr(Operations, "run", lambda *_: None)
    monkeypatch.setattr(removal, "change_node", lambda *_: None)
    monkeypatch.setattr(removal, "wait_until_drained", lambda *_: pytest.fail("the removal goes on"))
    nodes = Nodes(tmp_path)
    host = Host(login="root@old", name=nodes.pins()[KEY].host, address="192.0.2.1")
    with pytest.raises(ManorError, match="site/web is not ready"):
        removal.NodeRemoval(None, LinesDisplay())._evacuate(host, nodes, {KEY: "n2"})


def test_a_promotion_fails_if_the_service_does_not_start_on_the_copy(tmp_path, monkeypatch):
    def fail(*_, **__):
        raise ManorError("site/web keeps crashing")

    stale = VolumeInfo(name=KEY, copies=["n2"], users=["site/web"])
    nodes = Nodes(tmp_path)
    monkeypatch.setattr(nodes, "apply", lambda _: ActionResult(message="promoted"))
    monkeypatch.setattr("manor.cli.data.volumes.find_volume", lambda *_: stale)
    monkeypatch.setattr("manor.data.volume_operations.verify.verify_services", fail)
    with pytest.raises(ManorError, match="keeps crashing"):
        Volumes(nodes).promote(SimpleNamespace(name=KEY, node="n2", yes=True))
