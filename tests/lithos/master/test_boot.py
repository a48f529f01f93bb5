"""A real master on a cluster node that has booted."""

import json

import pytest

from manor.cli.nodes import start
from manor.config.errors import ManorError
from manor.kernel.files import write_whole
from manor.kernel.process import boot_id
from manor.lithos.commands.boot_override import override_boot_hold
from tests.lithos.machine import PATIENCE_S, wait_until

pytestmark = pytest.mark.system

SLEEP = {"executable": "/bin/busybox", "arguments": ["sleep", "600"]}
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
    assert "waits for a schedule from the cluster's leader" in machine.error("shop/web.0")
    machine.kill()
    machine.start()
    machine.restarted(2)
    assert machine.switch({"web": ENTRY, "later": ENTRY | {"after": ["web"]}}).returncode == 0
    apply(machine, boot_id())
    machine.wait_states(web_0="ready", later_0="ready")
    assert machine.error("shop/web.0") == ""
    assert machine.metric("starts_total") == 2


def test_the_override_starts_what_waits_and_reports_what_it_sees(machine, monkeypatch, capsys):
    def call(_remote, _request):
        return override_boot_hold(machine.config, PATIENCE_S)

    monkeypatch.setattr(start, "_OVERRIDE", call)
    boot(machine, web=ENTRY)
    start.start_services(None, "node3", confirmed=True)
    assert machine.pid("shop/web.0")
    start.start_services(None, "node3", confirmed=True)
    assert capsys.readouterr().out == "shop/web.0 has started\nnothing on node3 waits for a schedule\n"


def test_the_override_fails_if_an_instance_does_not_start(machine, monkeypatch):
    monkeypatch.setattr(start, "_OVERRIDE", lambda _remote, _request: override_boot_hold(machine.config, 1))
    boot(machine, web=ENTRY | {"after": ["absent"]})
    with pytest.raises(ManorError, match=r"not running on node3: shop/web\.0 \(waits for "):
        start.start_services(None, "node3", confirmed=True)
