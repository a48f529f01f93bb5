"""Links and service discovery with the distribution's own kernel and nft."""

import json

SERVICE = {"sandbox": "app", "number": 7, "ports": {"80": 61001}, "backends": {"vm": {"entries": ["web"]}}}
WEB = """
/bin/busybox httpd -h /config
until /bin/busybox wget -qO /dev/null http://web/web.yaml; do sleep 1; done
echo "reached $((6 * 7))"
exec sleep 1000
"""
LINKS = """
import os
from manor.host.kernel import netlink, vxlan

netlink.create_bridge("bridge", "10.9.0.1/24")
netlink.create_veth("port", "inner", os.open("/proc/self/ns/net", os.O_RDONLY), "bridge", isolated=True)
local, kept, removed = (vxlan.Endpoint(f"10.9.0.{n}", f"10.216.{n}.1", f"10.216.{n}.0/24") for n in (1, 2, 3))
vxlan.create_link("tunnel", local, vni=77, port=61001, mtu=1330)
vxlan.add_peers("tunnel", [kept, removed])
vxlan.remove_peer("tunnel", removed)
os.system("ip -j -d link; ip -j route show dev tunnel; bridge -j fdb show dev tunnel")
"""


def test_the_kernel_takes_an_isolated_port_and_a_tunnel(node):
    node.write("/tmp/links.py", LINKS)
    node.run("modprobe -a bridge veth vxlan")
    output = node.run("unshare --net /usr/lib/manor/bin/python3 /tmp/links.py")
    links, routes, forwarding = map(json.loads, output.splitlines())
    details = {link["ifname"]: link.get("linkinfo") for link in links}
    assert details["port"]["info_slave_data"]["isolated"] is True
    tunnel = details["tunnel"]["info_data"]
    assert [tunnel[key] for key in ("id", "port", "local", "learning")] == [77, 61001, "10.9.0.1", False]
    assert [(route["dst"], route["gateway"]) for route in routes] == [("10.216.2.0/24", "10.216.2.1")]
    assert [entry["dst"] for entry in forwarding] == ["10.9.0.2"]


def test_a_routed_container_reaches_itself_by_name(node):
    node.write(
        "/var/lib/verwalter/services.json", json.dumps({"version": 1, "node": "vm", "services": {"app/web": SERVICE}})
    )
    node.run("echo 'network: routed' >> /etc/lithos/sandboxes/app.yaml")
    node.load_modules()
    node.add_container("web", WEB)
    node.wait_for("grep 'reached 42' /var/log/lithos/output/app/web.0.log")
    assert "httpd" in node.run("busybox wget -qO- http://10.213.0.7/web.yaml")
    assert "cannot" not in node.run("cat /var/log/lithos/master.log")
