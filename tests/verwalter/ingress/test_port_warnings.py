"""A deployment says where a published port does not behave as its file and the firewall suggest."""

from manor.lithos.network.closed_ports import Connection, closed_by_iptables
from manor.model.ingress.port_warnings import port_warnings
from manor.model.ingress.routes import declared_routes
from manor.model.network.status import NetworkStatus
from manor.model.reports import NodeReport

UFW = ":INPUT DROP [0:0]\n-A INPUT -j ufw-user-input\n"


def report(*bypassing):
    ports = [closed_by_iptables("iptables", UFW, Connection(port, "tcp", ["eth0"])) for port in bypassing]
    return NodeReport(id="a", hostname="a", at=0, network=NetworkStatus(bypassing_ports=ports))


def test_a_port_that_passes_ufw_is_named_with_the_rule_for_its_published_number():
    routes = declared_routes("shop/web", {"publish": ["8080:80", "8081:80", "9:9/udp"], "domains": ["shop.test:80"]})
    reports = {"a": report(8080, 80, 9), "b": report(8080), "c": report(), "new": None}
    assert list(port_warnings(routes, reports)) == [
        "shop/web: port 8080 is open to everybody on a and b, although ufw does not allow it; to close it, "
        "publish it on 127.0.0.1, or run `ufw deny 8080/tcp`; to keep it open, run `ufw allow 8080/tcp`"
    ]
