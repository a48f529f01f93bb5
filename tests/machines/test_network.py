"""Service discovery with the distribution's own kernel and nft."""

import json

SERVICE = {"sandbox": "app", "number": 7, "ports": {"80": 61001}, "backends": {"vm": {"entries": ["web"]}}}
WEB = """
/bin/busybox httpd -h /config
until /bin/busybox wget -qO /dev/null http://web/web.yaml; do sleep 1; done
echo "reached $((6 * 7))"
exec sleep 1000
"""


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
