"""Which firewall rules deny a published port, which allow it on purpose, and which leave it open with a warning."""

import pytest

from manor.lithos.network.closed_ports import Connection, closed_by_iptables, closed_by_nftables
from manor.lithos.network.published_ports import without_denied

UFW = """\
:INPUT DROP [0:0]
-A INPUT -j ufw-before-input
-A INPUT -p tcp -m tcp --dport 445 -j ufw-skip-to-policy-input
-A ufw-skip-to-policy-input -j DROP
-A ufw-before-input -j ufw-not-local
-A ufw-before-input -d 224.0.0.251/32 -p udp -m udp --dport 5353 -j ACCEPT
-A ufw-before-input -j ufw-user-input
-A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN
-A ufw-not-local -j DROP
-A refuse -j REJECT
-A banned -s 192.0.2.66/32 -j REJECT
"""
PORT = "-p tcp -m tcp --dport 5432"
ALLOW = f"{PORT} -j ACCEPT"
DENY = f"{PORT} -j DROP"


def judge(rules, port=5432, protocol="tcp"):
    saved = UFW + "".join(f"-A ufw-user-input {rule}\n" for rule in rules)
    closed = closed_by_iptables("iptables", saved, Connection(port, protocol, ["eth0", "eth1"], is_from_stranger=True))
    if closed is None:
        return "allowed"
    return "warned" if without_denied([(protocol, port)], [closed]) else "denied"


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        ([f"-d 10.0.0.5/32 {ALLOW}", DENY], "denied"),
        (["-d 10.0.0.5/32 -j ACCEPT", DENY], "denied"),
        ([f"-i eth1 {ALLOW}", DENY], "denied"),
        ([f"-d 203.0.113.1/32 {DENY}", ALLOW], "denied"),
        ([f"! -s 10.0.0.0/8 {DENY}"], "denied"),
        (["-m set --match-set office src -j RETURN", DENY], "denied"),
        ([f"{PORT} -j refuse"], "denied"),
        ([f"-d 10.0.0.5/32 {ALLOW}"], "warned"),
        (["-m set --match-set office src -j ACCEPT"], "warned"),
        (["-p tcp -m tcp ! --dport 22 -j DROP"], "warned"),
        ([ALLOW, DENY], "allowed"),
        ([f"{PORT} --tcp-flags FIN,SYN,RST,ACK SYN -j ACCEPT"], "allowed"),
        ([f"{PORT} -j banned", ALLOW], "allowed"),
        ([f"{PORT} -m recent --update --seconds 30 --hitcount 6 -j refuse", ALLOW], "allowed"),
    ],
)
def test_a_doubtful_rule_never_opens_a_port_to_all(rules, expected):
    assert judge(rules) == expected


def test_ufws_own_rules_neither_allow_nor_deny_a_port():
    assert judge([], 5353, "udp") == judge([], 445) == "warned"
    assert judge(["-p udp -m udp --dport 5353 -j DROP"], 5353, "udp") == "denied"


def test_a_port_that_is_denied_on_one_address_is_closed_on_purpose():
    saved = f"{UFW}-A ufw-user-input -d 203.0.113.1/32 {DENY}\n"
    assert closed_by_iptables("iptables", saved, Connection(5432, "tcp", ["eth0"])).is_deliberate


def test_only_a_plain_nftables_rule_allows_a_port():
    stranger = Connection(5432, "tcp", ["eth0"], is_from_stranger=True)
    plain = "tcp dport 5432 accept"
    rules = [plain, f"ip daddr 10.0.0.5 {plain}", f'iifname "wg0" {plain}', "tcp dport 5432 drop"]
    assert [rule for rule in rules if closed_by_nftables("inet own", rule, stranger) is None] == [plain]
