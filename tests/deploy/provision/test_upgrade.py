"""Which clusters are upgraded without a leader, and in what order. `system/test_upgrade*.py` does it on nodes."""

from types import SimpleNamespace

import pytest

from manor.deploy.provision import upgrade
from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.remote import RemoteFailed
from manor.image_delivery.progress import LinesDisplay
from tests.deploy.client.clock import VirtualClock

CURRENT = "1.1.0+git20270105000000.12345678"


@pytest.mark.parametrize(
    ("package", "expected"),
    [
        (CURRENT, True),
        ("1.1.0+git19700101000000.12345678", True),
        ("2.0.0~rc1+git20270201000000.12345678", True),
        ("1.1.0~dev0+git20270104000000.12345678", False),
        ("1.0.0+git20270102000000.12345678", False),
    ],
)
def test_one_node_from_before_the_last_release_rules_out_a_mixed_cluster(package, expected):
    assert upgrade.can_run_beside([SimpleNamespace(package=CURRENT), SimpleNamespace(package=package)]) is expected


@pytest.mark.parametrize("broken", [None, "b"])
def test_no_verwalter_runs_until_every_node_is_upgraded(monkeypatch, broken):
    running, upgraded = {"a", "b", "c"}, []

    def remote(login):
        actions = {"systemctl stop verwalter": running.discard, "systemctl start verwalter": running.add}
        return SimpleNamespace(run=lambda command: actions[command](login))

    def install(_remote, login, *_):
        assert not running
        if login == broken:
            raise RemoteFailed("b: the disk is full")
        upgraded.append(login)

    monkeypatch.setattr(upgrade, "install", install)
    cluster = SimpleNamespace(remote=remote, file=SimpleNamespace(hosts=[SimpleNamespace(login=one) for one in "abc"]))
    if broken:
        with pytest.raises(SetupFailed, match=r"b: the disk is full\n.* run `manor setup` again"):
            upgrade.upgrade_without_leader(cluster, dict.fromkeys("ab"), LinesDisplay())
        assert (upgraded, running) == (["a"], set())
    else:
        upgrade.upgrade_without_leader(cluster, dict.fromkeys("ab"), LinesDisplay())
        assert (upgraded, running) == (["a", "b"], {"a", "b", "c"})


@pytest.mark.parametrize("polls", [3, 10**6])
def test_an_upgrade_waits_for_a_running_move(monkeypatch, polls):
    monkeypatch.setattr("manor.deploy.client.wait.clock", VirtualClock())
    monkeypatch.setattr(upgrade, "TRANSFERS_END_WITHIN_S", 10)
    units = {"a": [], "b": ["manor-transfer@1f.service loaded active running\n"] * polls}

    def remote(login):
        return SimpleNamespace(run=lambda _: units[login].pop() if units[login] else "")

    cluster = SimpleNamespace(remote=remote, file=SimpleNamespace(hosts=[SimpleNamespace(login=one) for one in "ab"]))
    if polls == 3:
        upgrade.wait_for_transfers(cluster, LinesDisplay())
        assert units["b"] == []
    else:
        with pytest.raises(SetupFailed, match=r"a move, load or restore .* on b.*nothing was upgraded"):
            upgrade.wait_for_transfers(cluster, LinesDisplay())
