"""A real master on a cluster node that has booted."""

import json
import re
from pathlib import Path

import msgspec
import pytest

from manor.cli.nodes import start
from manor.config.errors import ManorError
from manor.data.volume_operations.evidence import ClusterKnowledge
from manor.host.kernel.files import write_whole
from manor.host.kernel.process import boot_id
from manor.host.volumes.fence import FenceRequest
from manor.lithos.commands.boot_override import override_boot_hold
from manor.lithos.commands.fence import fence_volumes
from manor.lithos.process_config import AppliedSchedule, ProcessEntry, ScheduledDaemon
from manor.model.schedule_parts import Schedule
from tests.deploy.provision.installed_node import installed_node
from tests.lithos.machine import PATIENCE_S
from tests.waiting import wait_until

pytestmark = pytest.mark.system

SLEEP = {"executable": "/bin/busybox", "arguments": ["sleep", "600"]}
DATABASE = """
executable: /bin/busybox
arguments: [sleep, "600"]
volumes: {/data: !Volume {name: data}}
"""
KEY = "shop/data"
ENTRY = {"image": "first", "config": "/config/sleep.yaml"}


def apply(machine, boot):
    write_whole(machine.root / "applied.json", json.dumps({"boot_id": boot, "nodes": 3, "applied": ["shop"]}).encode())


def boot(machine, **entries):
    machine.write_master(**{"services-file": str(machine.root / "services.json")})
    machine.image(configs={"sleep": SLEEP})
    machine.processes(entries)
    apply(machine, "an earlier one")
    machine.start()

    def count_held():
        return sum(bool(status.awaits_schedule) for status in machine.instances().values())

    wait_until(lambda: count_held() == len(entries), machine.describe)


def test_a_service_that_was_stopped_while_the_node_was_off_never_starts(machine):
    boot(machine, web=ENTRY, mailer=ENTRY, later=ENTRY | {"after": ["web"]})
    assert "waits for a schedule, because the node has booted" in machine.error("shop/web.0")
    machine.kill()
    machine.start()
    machine.restarted(2)
    assert machine.switch({"web": ENTRY, "later": ENTRY | {"after": ["web"]}}).returncode == 0
    apply(machine, boot_id())
    machine.wait_states(web_0="ready", later_0="ready")
    assert machine.error("shop/web.0") == ""
    assert machine.metric("starts_total") == 2


@pytest.fixture
def override(machine, monkeypatch):
    """Run the command on this machine, as node3. The arguments are what the cluster knows."""
    login = installed_node(machine.root)

    def run(*, within_s=PATIENCE_S, **knowledge):
        def call(_remote, request):
            return override_boot_hold(machine.config, within_s, request)

        monkeypatch.setattr(start, "_OVERRIDE", call)
        monkeypatch.setattr(start, "ask_cluster", lambda *_: ClusterKnowledge(**knowledge))
        start.start_services(login, "node3", confirmed=True, cluster=object())

    return run


def test_the_override_starts_what_waits_and_reports_what_it_sees(machine, override, capsys):
    boot(machine, web=ENTRY)
    override()
    assert machine.pid("shop/web.0")
    override()
    assert capsys.readouterr().out == "shop/web.0 has started\nnothing on node3 waits for a schedule\n"


def test_the_override_fails_if_an_instance_does_not_start(machine, override):
    boot(machine, web=ENTRY | {"after": ["absent"]})
    with pytest.raises(ManorError, match=r"not running on node3: shop/web\.0 \(waits for "):
        override(within_s=1)


def boot_with_database(machine):
    machine.default_sandbox()
    machine.image("shop/first", configs={"sleep": SLEEP, "db": DATABASE})
    write_whole(machine.root / "volumes.json", json.dumps({"labels": {KEY: {"id": "a", "generation": 5}}}).encode())
    boot(machine, **{"web-a": ENTRY, "db-a": ENTRY | {"config": "/config/db.yaml"}})


def test_an_unchanged_database_starts_although_its_processes_file_cannot_be_replaced(machine):
    boot_with_database(machine)
    database = ScheduledDaemon.of(ProcessEntry(image="first", config="/config/db.yaml"))
    applied = AppliedSchedule(
        boot_id=boot_id(), nodes=3, pending=("shop",), daemons={"shop": {"db-a": database}}, generations={KEY: 5}
    )
    write_whole(machine.root / "applied.json", msgspec.json.encode(applied))
    wait_until(lambda: machine.instances()["shop/db-a.0"].pid, machine.describe)
    assert machine.instances()["shop/web-a.0"].awaits_schedule


def leader_knows(host, generation, **state):
    setup = {"image": "first", "config": ""}
    slot = {"version": "v1", "daemons": {"web": setup, "db": setup | {"volumes": ["data"]}}}
    state = {"version": "v1", "version_ts": 1, "slots": {"a": slot}} | state
    pins = {KEY: {"host": host, "ts": generation, "id": "a"}}
    schedule = {
        "roles": {"shop": {"sandbox": "shop", "unplaced": {"web": 1, "db": 1}}},
        "state": {"shop": state, "_cluster": {"volumes": pins}},
    }
    return {"leader": "node1", "schedule": Schedule(schedule), "pins": Schedule(schedule).pins}


@pytest.mark.parametrize(
    ("knowledge", "reason"),
    [
        (leader_knows("node2", 9), "shop/data is on node2 now, so the copy on node3 is stale"),
        (leader_knows("node3", 5, overrides={"db": {"count": 0, "ts": 1}}), "it was stopped"),
    ],
    ids=["restored", "stopped"],
)
def test_what_is_left_out_stays_down_when_lithos_restarts(machine, override, capsys, knowledge, reason):
    boot_with_database(machine)
    override(**knowledge)
    assert f"shop/db.0 is left out: {reason}" in capsys.readouterr().err
    wait_until(lambda: machine.instances()["shop/web-a.0"].pid, machine.describe)
    machine.kill()
    machine.start()
    machine.restarted(2)
    wait_until(lambda: re.search("fenced|waits for a schedule", machine.error("shop/db-a.0")), machine.describe)
    with pytest.raises(ManorError, match="nothing was started on node3"):
        override(**knowledge)
    assert machine.instances()["shop/db-a.0"].pid is None

    write_whole(machine.root / "volumes.json", json.dumps({"labels": {KEY: {"id": "a", "generation": 10}}}).encode())
    apply(machine, boot_id())
    wait_until(lambda: machine.instances()["shop/db-a.0"].pid, machine.describe)


def test_a_stale_database_that_an_earlier_override_has_started_is_stopped(machine, override, capsys):
    boot_with_database(machine)
    override()
    assert machine.pid("shop/db-a.0")
    with pytest.raises(ManorError, match="nothing was started"):
        override(**leader_knows("node2", 9))
    assert re.search(r"node3 has a copy of shop/data \(.* in use by shop/db.0\)", capsys.readouterr().err)
    wait_until(lambda: "fenced" in machine.error("shop/db-a.0"), machine.describe)


def test_a_fenced_service_is_named_and_the_remedy_starts_it(machine, override, capsys):
    boot_with_database(machine)
    override()
    fence_volumes(FenceRequest(generations={KEY: 5}), machine.config)
    wait_until(lambda: "fenced" in machine.error("shop/db-a.0"), machine.describe)
    with pytest.raises(ManorError, match="nothing was started"):
        override()
    fence = re.search(r"db.0 is left out: it is fenced.* delete (\S+) there", capsys.readouterr().err)
    Path(fence[1]).unlink()
    wait_until(lambda: machine.instances()["shop/db-a.0"].pid, machine.describe)
