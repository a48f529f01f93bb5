"""Validation before a start, and a daemon that starts under bad conditions."""

import asyncio
import errno
import json
import os
import re
import signal
from pathlib import Path

import pytest

from manor.cli import verwalter_ctl as ctl
from manor.host.kernel.files import write_whole
from manor.verwalter import metadata
from manor.verwalter.config_check import find_problems
from tests.verwalter.cluster import ALONE, Cluster, running_cluster, with_sandbox
from tests.waiting import wait_until


def test_invalid_promql_is_reported_with_its_position(tmp_path):
    (tmp_path / "scheduler/v1").mkdir(parents=True)
    (tmp_path / "scheduler/v1/roles.yaml").write_text("""schema: 1
roles:
  a: {daemons: {web: {instances: {autoscale: {metric: "sum(up", target: 1, min: 1, max: 2}}}}}
  b: {update: {health: {metric: "errors[5m]", max: 1}}}
  c: {update: {health: {metric: 'sum(errors{process=~"$new"})', max: 1}}}
""")
    syntax, kind = find_problems(tmp_path)
    assert "roles.yaml:3:55: invalid PromQL: 1:7: parse error" in syntax
    assert "roles.yaml:4:33: invalid PromQL: it returns a range vector" in kind


def test_without_inotify_changes_are_found_by_polling(tmp_path, monkeypatch):
    def exhausted():
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(metadata, "Watches", exhausted)
    monkeypatch.setattr(metadata, "POLL_S", 0.01)

    async def main():
        seen = asyncio.Queue()
        task = asyncio.create_task(metadata.watch(tmp_path, lambda: seen.put(metadata.read_tree(tmp_path).values)))
        async with asyncio.timeout(60):
            assert await seen.get() == {}
            (tmp_path / "a.yaml").write_text("1")
            assert await seen.get() == {"a": 1}
        task.cancel()

    asyncio.run(main())


@pytest.mark.system
def test_sighup_during_startup_and_an_impure_scheduler_after_it(tmp_path):
    with running_cluster(tmp_path, "a", settings=ALONE) as cluster:
        daemon = cluster.processes["a"]
        wait_until(lambda: re.search("msgspec", Path(f"/proc/{daemon.pid}/maps").read_text()), "the first imports")

        def has_scheduled():
            assert daemon.poll() is None
            status = cluster.status("a")
            if not status:
                cluster.signal("a", signal.SIGHUP)
            return status.get("schedule_id")

        wait_until(has_scheduled)
        cluster.write("a", "scheduler/v1/main.py", "import os\ndef scheduler(_): return {'pid': os.getpid()}\n")
        wait_until(lambda: "scheduler_impure" in cluster.status("a")["errors"], "the purity check")
        assert cluster.status("a")["scheduler"]["rounds"] < 100


@pytest.mark.system
@pytest.mark.slow
def test_a_dead_or_stopped_lithos_and_a_pending_sandbox_change_are_reported(tmp_path):
    cluster = Cluster(tmp_path, ["a"], ALONE)
    with_sandbox(cluster)
    instance = {"name": "site/web-a.0", "image": "", "config": "", "state": "ready", "since": 0, "pending": "changed"}
    no_such_pid = 2**22 + 1
    (tmp_path / "a/run").mkdir()
    (tmp_path / "a/run/status.json").write_text(
        json.dumps({"written": 0, "boot_id": "", "master": no_such_pid, "instances": [instance]})
    )

    def report():
        return cluster.ask("a", "nodes")[1]["a"]["report"]

    try:
        cluster.start()
        wait_until(lambda: "lithos_tree is not running" in cluster.status("a").get("errors", {}).get("config", ""))
        assert report()["instances"]["site/web-a.0"]["error"] == "changed"
        wait_until(lambda: report()["supervisor_stopped"])

        running = {"written": 0, "boot_id": "", "master": os.getpid(), "instances": []}
        write_whole(tmp_path / "a/run/status.json", json.dumps(running).encode())
        wait_until(lambda: "config" not in cluster.status("a").get("errors", {}))
        wait_until(lambda: not report()["supervisor_stopped"])
        (tmp_path / "a/run/status.json").unlink()  # as `systemctl stop lithos` does
        wait_until(lambda: "lithos_tree is not running" in cluster.status("a").get("errors", {}).get("config", ""))
        assert report()["supervisor_stopped"]
    finally:
        cluster.close()


@pytest.mark.system
def test_a_tokens_file_that_root_edits_stays_readable_for_the_daemon(tmp_path):
    file = tmp_path / "tokens.yaml"
    file.touch(mode=0o600)
    os.chown(file, 1, 1)
    assert ctl.main(["token", "create", "ci", "--role", "deployer", "--file", str(file)]) == 0
    assert file.stat().st_uid == 1 and "deployer" in file.read_text()
