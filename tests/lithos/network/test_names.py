"""Which names a container has, and the DNS messages and firewall rules that carry them. Nothing runs."""

import random
import struct

from manor.host.lithos_files.master_config import MasterConfig
from manor.lithos.network import dns
from manor.lithos.network.access import plan_instance_names
from manor.lithos.network.host_firewall import wanted_rules
from manor.lithos.network.links import overlay_candidates
from manor.lithos.network.name_server_launcher import split_resolv_conf
from manor.lithos.network.routing import Pool, Routes, virtual_ip, visible_names
from manor.model.network.service_map import Backend, Service, ServiceMap


def query(name, record_type=1):
    labels = b"".join(bytes([len(label)]) + label for label in name.encode().split(b"."))
    return struct.pack("!6H", 7, 0x100, 1, 0, 0, 0) + labels + struct.pack("!BHH", 0, record_type, 1)


def test_a_shared_network_joins_only_the_services_that_are_in_it():
    services = {
        "shop/web": Service(sandbox="shop", number=1, ports={}, networks=("edge", "own"), aliases=("example.com",)),
        "shop/db": Service(sandbox="shop", number=2, ports={}, networks=("own",)),
    }
    both = {"shop": {"edge"}, "proxy": {"edge"}}

    def names(member_of, joined=both):
        return set(visible_names(MasterConfig(), ServiceMap(version=1, services=services), "proxy", joined, member_of))

    assert names(["edge"]) == {"web", "web.shop", "example.com.shop"}
    assert names([]) == {"web.shop", "example.com.shop"}
    assert names(["own"]) == names(["edge"], {"shop": {"edge"}}) == set()


def test_a_name_may_end_in_a_network_of_the_container_unless_that_could_be_a_top_level_domain():
    zone = dns.Zone({"db": "10.216.0.1"}, {"shop-db-1": ["10.216.0.1"]}, ("shop_default", "my-ops", "data"))

    def address(name):
        response = dns.Records(zone).respond(dns.parse_query(query(name)), 512)
        return response and tuple(response[-4:])

    assert address("db.shop_default") == address("shop-db-1.SHOP_default") == address("db.my-ops") == (10, 216, 0, 1)
    assert address("db.blog_default") is address("db.data") is address("web.shop_default") is None


def test_a_long_list_is_truncated_over_udp_and_whole_over_tcp():
    records = dns.Records(dns.Zone(tasks={"tasks.web": [f"10.216.0.{number}" for number in range(100)]}))
    parsed = dns.parse_query(query("tasks.web"))
    short, whole = records.respond(parsed, dns.UDP_BYTES_MAX), records.respond(parsed, dns.TCP_BYTES_MAX)
    assert len(short) <= 512 and struct.unpack_from("!4H", short) == (7, 0x8780, 1, 30)
    assert struct.unpack_from("!4H", whole) == (7, 0x8580, 1, 100)
    assert records.respond(dns.parse_query(query("7.0.216.10.in-addr.arpa", 12)), 512).endswith(b"\x03web\x00")
    assert records.respond(dns.parse_query(query("web.example.com")), 512) is None


def test_a_damaged_query_is_dropped_or_parsed_but_never_raises():
    whole, generator = query("db.shop"), random.Random(1)
    assert [dns.parse_query(whole[:length]) for length in range(len(whole))] == [None] * len(whole)
    for _ in range(2000):
        damaged = bytearray(whole)
        damaged[generator.randrange(len(whole))] = generator.randrange(256)
        parsed = dns.parse_query(bytes(damaged))
        assert parsed is None or damaged[12:].startswith(parsed.question)


def test_resolv_conf_keeps_its_search_domains_and_never_forwards_to_itself():
    text = "nameserver 127.0.0.11\r\nnameserver fe80::1\r\nnameserver 192.0.2.53\r\nsearch a.test\r\nnameserver\n"
    assert split_resolv_conf(text) == ("nameserver 127.0.0.11\nsearch a.test\noptions ndots:0\n", ["192.0.2.53"])


def test_an_address_that_another_project_had_is_used_last():
    first, second, *_ = overlay_candidates("10.216.0.0/23", "shop/db.0", (), ())
    assert overlay_candidates("10.216.0.0/23", "shop/db.0", [first], ())[0] == second
    ordered = overlay_candidates("10.216.0.0/23", "shop/db.0", (), [first])
    assert (ordered[0], ordered[-1], len(ordered)) == (second, first, 509) and "10.216.0.1" not in ordered


def test_firewall_rules_are_wanted_only_where_packets_would_be_dropped():
    assert list(wanted_rules(":INPUT ACCEPT [0:0]\n:FORWARD ACCEPT [0:0]\n", 61001)) == []
    ufw = ":INPUT DROP [0:0]\n:FORWARD DROP [0:0]\n-A INPUT -j ufw-after-input\n-A FORWARD -j ufw-after-forward\n"
    assert [rule.partition(" -m comment")[0] for rule in wanted_rules(ufw, 61001)] == [
        "ufw-after-forward -i lr-+",
        "ufw-after-forward -o lr-+",
        "ufw-after-input -i lr-+",
        "ufw-after-input -p udp -m udp --dport 61001",
    ]


def test_an_instance_has_dockers_name_even_with_a_dot_but_no_public_one():
    backend = Backend(names={"example.com": "10.216.0.2", "shop-api.v2-2": "10.216.0.2"})
    service = Service(sandbox="shop", number=1, ports={}, networks=("own",), backends={"a": backend})
    address = virtual_ip(MasterConfig(), service)
    routes = Routes(None, [], [])
    routes.pools[address] = Pool(targets=[], is_starting=False, addresses=["10.216.0.2"])
    names = plan_instance_names(MasterConfig(), ServiceMap(version=1, services={"shop/api.v2": service}), routes)
    assert names == {address: {"shop-api.v2-1": [address], "shop-api.v2-2": ["10.216.0.2"]}}
