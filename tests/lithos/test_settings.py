"""Options of the master, a sandbox and a listening socket take effect in real containers."""

import ipaddress
import json
import os
import re
import socket
import subprocess
from pathlib import Path

import pytest

from tests.lithos.instance.test_own_ids import run
from tests.lithos.machine import SLEEPER
from tests.lithos.network.lan import CONFIGS, Lan
from tests.lithos.network.test_overlay import service, start
from tests.ports import free_port

pytestmark = pytest.mark.system


def test_other_directories_a_default_group_and_socket_options(machine):
    port = free_port()
    machine.write_master(**{"sandboxes-dir": "limits", "processes-dir": "wanted"})
    machine.sandbox("shop", **{"default-group": 7})
    options = {"fd": 3, "host": "127.0.0.1", "listen-backlog": 5, "reuse-port": True, "set-non-block": True}
    machine.image("first", {"web": SLEEPER | {"tcp-ports": {str(port): options}}})
    machine.processes({"web": {"image": "first", "config": "/config/web.yaml", "instances": 2}})
    (machine.root / "sandboxes").rename(machine.root / "limits")
    (machine.root / "processes").rename(machine.root / "wanted")
    machine.start()
    machine.wait_states(web_0="ready", web_1="ready")
    process = Path(f"/proc/{machine.pid('shop/web.0')}")
    assert re.search(r"Gid:\s+(\d+)", (process / "status").read_text())[1] == "7"
    assert int(re.search(r"flags:\s+(\d+)", (process / "fdinfo/3").read_text())[1], 8) & os.O_NONBLOCK
    listeners = subprocess.check_output(["ss", "-Hltn", f"sport = :{port}"], text=True).splitlines()
    assert [line.split()[2] for line in listeners] == ["5", "5"]  # the backlog of a socket for each instance


def test_the_pool_of_ids_and_the_size_of_a_layer_on_disk(machine):
    machine.write_master(**{"id-pool": "700000000-700065535"})
    machine.default_sandbox()
    sandbox = machine.root / "default-sandbox.yaml"
    sizes = {"writable-root-size": "8Mi", "writable-root-disk-size": "64Mi"}
    sandbox.write_text(json.dumps(json.loads(sandbox.read_text()) | sizes))
    machine.image("shop/first")
    script = "cat /proc/self/uid_map; df -k / | awk 'END {print $2}'"
    ids, size_kib = run(machine, script, "writable-root: true\nwritable-root-on-disk: true\n")
    assert ids == "0 700000000 65536"
    assert 48 * 1024 < int(size_kib) <= 64 * 1024


def test_address_ranges_and_open_ports_of_the_host(guest):
    ranges = {"routed-addresses": "10.99.0.0/16", "overlay-addresses": "10.104.0.0/13"}
    configs = {"member": CONFIGS["server"] | {"networks": ["front"]}}
    with Lan(guest) as lan:
        lan.schedule["roles"] = {"shop": {"services": {"web": service("front")}}}
        node = lan.node("a", configs, **ranges, **{"open-host-ports": [5432]})
        lan.place(node, "shop", web="member", native="idle")
        start(lan, node)
        for name, option in (("shop/native.0", "routed-addresses"), ("shop/web.0", "overlay-addresses")):
            assert ipaddress.ip_address(node.container(name).address) in ipaddress.ip_network(ranges[option])
        for port, is_open in ((5432, True), (443, False)):
            with node.call(socket.create_server, ("", port)), node.container("shop/native.0").socket() as connection:
                assert (connection.connect_ex((node.address, port)) == 0) == is_open
