"""Which ufw rules `manor setup` adds."""

from types import SimpleNamespace

from manor.provision.ufw import wanted_rules

NEW, OLD = SimpleNamespace(address="192.0.2.1", package=""), SimpleNamespace(address="192.0.2.2", package="0.1")


def test_nodes_admit_each_other_and_only_a_new_one_opens_the_web_ports():
    def rules(node, *, encrypted=False, has_ingress=True):
        return wanted_rules(node, [NEW, OLD], encrypted=encrypted, has_ingress=has_ingress)

    assert rules(NEW) == ["from 192.0.2.2 to any app manor", "80/tcp", "443/tcp"]
    assert rules(NEW, has_ingress=False) == ["from 192.0.2.2 to any app manor"]
    assert rules(OLD) == ["from 192.0.2.1 to any app manor"]
    assert rules(OLD, encrypted=True) == ["51821/udp", "in on manor0 to any app manor"]
