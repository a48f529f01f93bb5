"""A container in `networks` may change its /etc/hosts and /etc/resolv.conf, and still gets new service names."""

import pytest

from manor.lithos.network.hosts_file import merge_services
from tests.lithos.machine import shell
from tests.lithos.network.test_overlay import lan, service, settle, start  # noqa: F401 (a fixture)
from tests.waiting import wait_until

SCRIPT = "echo 192.0.2.9 added >> /etc/hosts && echo options rotate >> /etc/resolv.conf && echo done; exec sleep 1000"


def test_only_service_lines_change_in_a_copy(tmp_path):
    copy = tmp_path / "hosts"
    copy.write_bytes(b"10.0.0.1 old\n192.0.2.9 added\n#0.0.0.2 back\n\xff unfinished")
    merge_services(copy, b"#0.0.0.1 old\n10.0.0.2 back\n#0.0.0.3 never\n10.0.0.4 new\n")
    assert copy.read_bytes() == b"#0.0.0.1 old\n192.0.2.9 added\n10.0.0.2 back\n\xff unfinished\n10.0.0.4 new\n"


@pytest.mark.system
def test_added_lines_survive_changes_of_the_services(lan):  # noqa: F811
    node = lan.node("one")
    node.machine.default_sandbox("routed")
    node.machine.image("shop/first", {"writer": shell(SCRIPT, networks=["front"], **{"writable-root": True})})
    lan.schedule["roles"] = {"shop": {"services": {"web": service("front"), "old": service("front")}}}
    lan.place(node, "shop", web_a="writer")
    node.machine.processes({"web_a": {"image": "first", "config": "/config/writer.yaml"}})
    start(lan, node)
    web = settle(lan, node, "shop/web_a.0")
    wait_until(lambda: node.machine.said("done"), node.machine.describe)
    web.resolve("old")

    lan.schedule["roles"] = {"shop": {"services": {"web": service("front"), "new": service("front")}}}
    lan.publish()
    assert web.lookup("new") == [web.resolve("new")]
    assert "old" not in web.names() and web.names()["added"] == "192.0.2.9"
    assert (web.root / "etc/resolv.conf").read_text().endswith("options rotate\n")
    assert not any(b"added" in file.read_bytes() for file in node.machine.run_dir.glob("**/hosts"))
