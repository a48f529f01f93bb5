"""The service map's file format, and service names in /etc/hosts."""

import json
import os

import pytest

from manor.host.lithos_files.service_map_file import read_service_map
from manor.lithos.network.hosts_file import prepare_hosts, update_hosts

DB = {"sandbox": "shop", "number": 1, "ports": {"5432/tcp": 61001}}


def test_a_map_written_on_windows_is_read(tmp_path):
    text = json.dumps({"version": 1, "services": {"shop/db": DB}, "added_later": 1}, indent="\t")
    (tmp_path / "map").write_text(text, encoding="utf-8-sig", newline="\r\n")
    assert read_service_map(tmp_path / "map").services["shop/db"].ports == DB["ports"]
    os.truncate(tmp_path / "map", 2**30)
    with pytest.raises(ValueError, match="limit of 32 MiB"):
        read_service_map(tmp_path / "map")


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"number": 1}, "both have number 1"),
        ({"ports": {"80": 61001}}, "both have node port 61001"),
        ({"ports": {"80": 22}}, ">= 61001"),
        ({"ports": {"80 }": 61002}}, "is not a port"),
        ({"aliases": ["db\n"]}, "aliases"),
        ({"sandbox": "../x"}, "sandbox"),
    ],
)
def test_an_invalid_map_is_refused(tmp_path, change, reason):
    services = {"shop/db": DB, "blog/web": {**DB, "number": 2, "ports": {}, **change}}
    (tmp_path / "map").write_text(json.dumps({"version": 1, "services": services}))
    with pytest.raises(ValueError, match=f"map: .*{reason}"):
        read_service_map(tmp_path / "map")


def test_service_names_replace_those_of_the_host_and_never_move(tmp_path):
    hosts, both = tmp_path / "hosts", {"db": "10.213.0.1", "web": "10.213.0.2"}
    hosts.write_text("127.0.0.1\tlocalhost\r\n127.0.1.1 node1\n10.0.0.2 DB db.example.com # a node")
    update_hosts(hosts, {"unreachable": "10.213.0.9"})
    prepare_hosts(hosts, {"node1": "10.215.0.9"}, both)
    before = hosts.read_text()
    assert before.startswith("127.0.0.1 localhost\n10.0.0.2 db.example.com\n10.215.0.9 node1\n")
    assert before.endswith("\n10.213.0.1 db\n10.213.0.2 web\n")
    update_hosts(hosts, {"web": "10.213.0.2", "new": "10.213.0.3"})
    assert hosts.read_text() == before.replace("10.213.0.1", "#0.213.0.1") + "10.213.0.3 new\n"
    update_hosts(hosts, both)
    assert hosts.read_text() == before + "#0.213.0.3 new\n"
