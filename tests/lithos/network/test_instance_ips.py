"""The virtual IP of an instance leads to it from every node, for as long as it gets new connections."""

import os
import signal

import pytest

from manor.host.lithos_files.master_config import MasterConfig
from manor.host.lithos_files.service_map_file import read_service_map
from manor.lithos.network.routing import virtual_ip
from tests.lithos.network.lan import CONFIGS, Lan
from tests.lithos.network.test_overlay import service, settle, start
from tests.waiting import wait_until

pytestmark = pytest.mark.system


def test_each_instance_has_one_virtual_ip_on_all_nodes(guest):
    configs = {"web": CONFIGS["server"] | {"networks": ["front"]}}
    with Lan(guest) as lan:
        a, b = lan.node("a", configs), lan.node("b", configs)
        sticky = service("front") | {"routes": [{"domain": "shop.test", "port": 80, "sticky": True}]}
        lan.schedule["roles"] = {"shop": {"services": {"web": sticky}}}
        lan.place(a, "shop", web_a="web")
        lan.place(b, "shop", web_b="web")
        start(lan, a, b)
        container = settle(lan, a, "shop/web_a.0")
        settle(lan, b, "shop/web_b.0")

        def addresses():
            ips = read_service_map(a.machine.root / "var/services.json").services["shop/web"].instance_ips
            return [virtual_ip(MasterConfig(), ip) for ip in ips]

        def reached(client):
            return [client.fetch(address) for address in first]

        first = addresses()
        before = reached(a)
        assert sorted(before) == ["refused", "refused", "shop/web_a.0", "shop/web_b.0"]
        assert reached(b) == before
        assert set(reached(container)) == {"refused"}, "they are for the ingress alone"

        lan.place(a, "shop")
        lan.publish()  # it still runs, and drains
        assert addresses() == first
        assert reached(a) == reached(b) == [name.replace("shop/web_a.0", "refused") for name in before]

        b.machine.signal(signal.SIGSTOP)  # a crash of which no node knows yet
        lan.callback(b.machine.signal, signal.SIGCONT)
        os.kill(b.machine.pid("shop/web_b.0"), signal.SIGKILL)
        crashed = first[before.index("shop/web_b.0")]
        wait_until(lambda: a.fetch(crashed, timeout=1) == "refused", "a refusal, on which nginx tries the next at once")


def test_each_of_two_releases_has_a_virtual_ip_until_its_last_instance_stops(guest):
    configs = {"web": CONFIGS["server"] | {"networks": ["front"]}}
    with Lan(guest) as lan:
        a, b = lan.node("a", configs), lan.node("b", configs)
        lan.schedule["roles"] = {"shop": {"services": {"web": service("front") | {"domains": ["shop.test:80"]}}}}
        lan.place(a, "shop", web_a="web")
        start(lan, a, b)
        container = settle(lan, a, "shop/web_a.0")

        def addresses():
            ips = read_service_map(a.machine.root / "var/services.json").services["shop/web"].release_ips
            return [virtual_ip(MasterConfig(), ip) for ip in ips]

        def reached(client):
            return [client.fetch(address) for address in first]

        first = addresses()
        assert reached(a) == ["refused", "refused"]

        lan.place(b, "shop", web_b="web")
        b.machine.master.send_signal(signal.SIGHUP)
        settle(lan, b, "shop/web_b.0")
        assert reached(a) == reached(b) == ["shop/web_a.0", "shop/web_b.0"]
        assert set(reached(container)) == {"refused"}, "they are for the ingress alone"

        lan.place(a, "shop")
        lan.publish()  # it still runs, and drains
        assert addresses() == first
        assert reached(a) == reached(b) == ["shop/web_a.0", "shop/web_b.0"]
