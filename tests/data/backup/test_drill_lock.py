"""A drill whose service never becomes healthy keeps no backup or restore waiting, and it ends."""

import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from manor.data.backup import daemon, drill, isolated, restore, take
from manor.data.backup.drill_lock import volumes_being_read
from manor.deploy.provision.remote import THIS_MACHINE, Remote, RemoteFailed
from manor.vagga.image_store.runtime_config import Healthcheck
from manor.vagga.steps.image_probes import StartRules, command_probes
from tests.data.backup.places import ROOT
from tests.data.backup.test_methods import node  # noqa: F401
from tests.data.backup.test_node import KEY
from tests.lithos.conftest import guest, machine  # noqa: F401
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = pytest.mark.system
REQUEST = """
import sys
from pathlib import Path
from manor.data.backup import on_node
from manor.data.backup.protocol import BackUp, Drill
from tests.data.backup.places import node_at
on_node.perform(node_at(Path(sys.argv[1])), {"back-up": BackUp, "drill": Drill}[sys.argv[2]]("shop/data"))
"""


@pytest.fixture
def snapshot(machine, node):  # noqa: F811
    """A backup of a service with an ordinary Compose health check, which never passes."""
    rules = StartRules(interval_max=10)
    readiness = command_probes(["/bin/sh", "-c", "exit 1"], Healthcheck(interval=30 * 10**9), rules)["readiness"]
    config = {"executable": "/bin/sh", "arguments": ["-c", "echo > /data/started; exec busybox sleep 999"]}
    text = "".join(f"{name}: {msgspec.json.encode(value).decode()}\n" for name, value in config.items())
    text += f"readiness: {msgspec.json.encode(readiness).decode()}\nvolumes: {{ /data: !Volume {{ name: data }} }}\n"
    machine.image("shop/v1", {"app": f"{text}environ: {{ PATH: /bin }}\n"})
    machine.processes({"app": {"image": "v1", "config": "/config/app.yaml"}})
    node.target(KEY).path.mkdir(parents=True, exist_ok=True)
    pins = {KEY: {"host": node.name, "ts": 1, "exists": True}}
    node.schedule_file.write_bytes(msgspec.json.encode({"data": {"state": {"_cluster": {"volumes": pins}}}}))
    return take.back_up(node, KEY)


def wait_for_its_container(node):  # noqa: F811
    started = node.directory_of(KEY) / "drill/restored/data/started"
    wait_until(started.exists, "the drill's container", tolerate=NODE_ERRORS)


def start_drill(node):  # noqa: F811
    words = [sys.executable, "-c", REQUEST, node.master.parent, "drill"]
    process = subprocess.Popen(words, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    wait_for_its_container(node)
    return process


def assert_ends(process, machine, node, message):  # noqa: F811
    process.wait(120)
    assert message in process.stderr.read()
    assert machine.groups_of_commands() == []
    assert not (node.directory_of(KEY) / "drill").exists()


@pytest.mark.slow
def test_the_interval_that_compose_checks_start_with_is_no_start_period(node, snapshot, monkeypatch):  # noqa: F811
    monkeypatch.setattr(isolated, "HEALTHY_WITHIN_S", 0.5)
    monkeypatch.setattr(drill, "_WITHIN_S", 120)
    assert drill.run_drill(node, KEY).text.endswith("app cannot run alone, even on an empty volume")


@pytest.mark.slow
def test_a_drill_fails_at_its_deadline(machine, node, snapshot, monkeypatch):  # noqa: F811
    monkeypatch.setattr(drill, "_WITHIN_S", 5)
    result = drill.run_drill(node, KEY)
    assert result.failed and result.text.startswith("it did not end within")
    assert (node.status(KEY).drill, machine.groups_of_commands()) == (result, [])


@pytest.mark.slow
def test_a_backup_runs_beside_a_drill_and_a_restore_ends_it(machine, node, snapshot):  # noqa: F811
    with start_drill(node) as process:
        node.update_status(KEY, last_attempt=1)
        daemon.take_due_backups(node)
        assert process.poll() is None
        assert len(node.restic().snapshots(KEY)) == 2  # retention has left the drill's snapshot alone

        restore.stage(node, snapshot, KEY, "transfer")
        assert_ends(process, machine, node, "the drill has given way to the restore of shop/data")
    assert node.status(KEY).drill is None
    daemon.take_due_backups(node)
    assert len(node.restic().snapshots(KEY)) == 1


@pytest.mark.slow
def test_a_drill_frees_the_space_that_is_needed_and_fails_if_that_recurs(machine, node, snapshot, monkeypatch):  # noqa: F811
    usage = shutil.disk_usage(node.directory)

    def full_during_a_drill(_):
        return usage._replace(free=0) if volumes_being_read(node) else usage

    monkeypatch.setattr(shutil, "disk_usage", full_during_a_drill)
    with start_drill(node) as process:
        assert restore.measure(node, snapshot, KEY).available > 0
        assert_ends(process, machine, node, "has given way to the restore")
    for message in ("has given way to the backup", ""):
        assert node.status(KEY).drill is None
        with start_drill(node) as process:
            take.back_up(node, KEY)
            assert_ends(process, machine, node, message)
    assert node.status(KEY).drill.failed and "3 times in a row" in node.status(KEY).drill.text


@pytest.mark.slow
def test_a_drill_ends_with_the_session_of_its_command(machine, node, snapshot):  # noqa: F811
    with start_drill(node) as process:
        process.stdout.close()
        assert_ends(process, machine, node, "the drill was interrupted")


@pytest.mark.slow
def test_a_scheduled_drill_does_not_block_the_daemon(node, snapshot):  # noqa: F811
    node.update_status(KEY, since=1)
    drills = daemon._Drills()
    drills.start_due_drill(node)
    try:
        wait_for_its_container(node)
        restore.stage(node, snapshot, KEY, "transfer")
        wait_until(lambda: drills._job.collect() is not None, "the end of the drill", tolerate=NODE_ERRORS)
    finally:
        drills._job.cancel()


def test_a_command_names_the_holder_of_the_lock_that_it_waits_for(node, capsys):  # noqa: F811
    script = 'cd "$1"; shift; exec "$@"'
    words = (str(ROOT), sys.executable, "-c", REQUEST, str(node.master.parent), "back-up")
    printed = []

    def has_named_it():
        printed.append(capsys.readouterr().err)
        return f"waiting for the restore of shop/data (process {os.getpid()}) on this machine\n" in printed

    with ThreadPoolExecutor() as pool:
        with node.locked(KEY, purpose="the restore"):
            command = pool.submit(Remote(THIS_MACHINE).run, script, *words)
            wait_until(has_named_it, "the holder's name", tolerate=NODE_ERRORS)
        with pytest.raises(RemoteFailed, match="has no directory") as raised:
            command.result()
    assert "waiting" not in str(raised.value)
