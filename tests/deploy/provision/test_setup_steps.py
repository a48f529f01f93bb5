"""The steps of `manor setup` that need no machine: preflight checks, package choice, files in /etc."""

from __future__ import annotations

import contextlib
import os
import pwd
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml
from pyrage import x25519

from manor.cli.nodes.removal import NodeRemoval
from manor.cli.nodes.setup import main
from manor.config.errors import ManorError
from manor.deploy.provision import clusters, node_config, on_node, packages, preflight, setup
from manor.deploy.provision.clusters import Cluster, ClusterFile, Host
from manor.deploy.provision.node_state import NodeState
from manor.deploy.provision.packages import Package
from manor.deploy.provision.remote import RemoteFailed
from manor.deploy.provision.setup import next_step
from manor.deploy.provision.ssh_nodes import SshNodes
from manor.http.client import NoConnection
from manor.image_delivery.progress import LinesDisplay
from tests.deploy.client.responses import decoding

GOOD = {
    "system": "debian 12", "systemd": "yes", "architecture": "amd64", "python": "3.11.2-1+b1", "free_mib": "9000",
    "time": "1000.5", "name": "web1", "machine_id": "a" * 32, "package": "", "half_installed": "0",
    "address": "10.0.0.1",
}  # fmt: skip


PACKAGES = [Package(Path("manor_1.0_amd64.deb"), "1.0", "amd64", "3.11")]


def facts(login: str, *, listening: str = "", **changes: str) -> setup.Facts:
    lines = [f"{name}={value}" for name, value in {**GOOD, "name": login, "machine_id": login * 8, **changes}.items()]
    return preflight.parse_facts(
        login, "\n".join([*lines, *(f"listening={port}" for port in listening.split())]), 1000.0
    )


def reach_machines(monkeypatch: pytest.MonkeyPatch, **state: Any) -> None:
    monkeypatch.setattr(SshNodes, "read", lambda _, logins: {name: NodeState(name=name, **state) for name in logins})
    monkeypatch.setattr(SshNodes, "locked", lambda *_: contextlib.nullcontext())


def test_good_machines_have_no_problems() -> None:
    all_ = [facts("web1"), facts("web2", listening="0016 1F90")]
    assert [list(setup.problems_of(one, all_, PACKAGES)) for one in all_] == [[], []]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"machine_id": "web1" * 8}, "has the machine id of web1 (cloned?); run `rm -f /etc/machine-id /var"),
        ({"name": "web1"}, "is called web1, as web1 is; `hostnamectl hostname NAME`"),
        ({"time": "1300.0"}, "its clock is +300 s off; let `systemd-timesyncd`"),
        ({"listening": "589A"}, "port 22682 is in use, which cantal needs"),
        ({"listening": "20BB"}, "port 8379 is in use, which verwalter needs"),
        ({"system": "ubuntu 22.04"}, "runs ubuntu 22.04; use Debian 12, Ubuntu 24.04"),
        ({"architecture": "armhf"}, "its architecture is armhf; use amd64 or arm64"),
        ({"address": "127.0.0.1"}, "ssh arrives on loopback"),
        ({"system": "debian 11"}, "runs debian 11"),
        ({"python": "3.13.5-1"}, "has Python 3.13 on amd64, the package is for Python 3.11 on amd64; omit --package"),
        (
            {"architecture": "arm64"},
            "has Python 3.11 on arm64, the package is for Python 3.11 on amd64; omit --package",
        ),
        ({"system": "alpine 3.19", "time": "1000.%N"}, "runs alpine 3.19"),
        ({"systemd": "no"}, "systemd is not running"),
        ({"free_mib": "100"}, "100 MiB are free; at least 500 are needed"),
        ({"address": ""}, "no IPv4 address to listen on; choose an interface with --listen"),
    ],
)
def test_a_machine_that_will_not_do_is_told_with_the_remedy(changes: Mapping[str, str], expected: str) -> None:
    all_ = [facts("web1"), facts("web2", **changes)]
    problems = [problem for one in all_ for problem in setup.problems_of(one, all_, PACKAGES)]
    assert len(problems) == 1 and problems[0].startswith("web2: ") and expected in problems[0]


def test_one_machine_that_will_not_do_keeps_all_as_they_are(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    reach_machines(monkeypatch)
    found = {"web1": facts("web1"), "web2": facts("web2", system="debian 11")}
    monkeypatch.setattr(setup, "gather_facts", lambda remote, *_: found[remote.login])
    monkeypatch.setattr(setup, "install", lambda *_: pytest.fail("installed"))
    monkeypatch.setattr(Cluster, "save", lambda _: pytest.fail("saved"))
    options = main.parser().parse_args(["web1", "web2"])
    with pytest.raises(ManorError, match=r"web2: runs debian 11; .*\nnothing was changed"):
        setup.setup(Cluster("c", tmp_path, ClusterFile()), options, LinesDisplay())


def test_an_unmet_requirement_stops_setup_before_it_installs(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    reach_machines(monkeypatch)
    output = "".join(f"{name}={value}\n" for name, value in GOOD.items()) + "disabled_namespaces=user\n"
    monkeypatch.setattr(clusters.Remote, "run", lambda *_: output)
    monkeypatch.setattr(preflight, "time", SimpleNamespace(time=lambda: 1000))
    monkeypatch.setattr(setup, "install", lambda *_: pytest.fail("installed"))
    with pytest.raises(ManorError, match=r"web1: user namespaces are turned off; .*\nnothing was changed"):
        setup.setup(Cluster("c", tmp_path, ClusterFile()), main.parser().parse_args(["web1"]), LinesDisplay())


def test_a_mistake_in_the_files_is_found_before_anything_is_installed(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """`--dry-run` was content, and the machines were installed first."""
    reach_machines(monkeypatch)
    monkeypatch.setattr(setup, "gather_facts", lambda remote, *_: facts(remote.login))
    monkeypatch.setattr(setup, "install", lambda *_: pytest.fail("installed"))
    (tmp_path / "verwalter/scheduler/v1").mkdir(parents=True)
    (tmp_path / "verwalter/scheduler/v1/roles.yaml").write_text("schema: 1\nroles: {site: {daemon: {}}}\n")
    for words in (["web1"], ["web1", "--dry-run"]):
        options = main.parser().parse_args([*words, "--etc", str(tmp_path)])
        with pytest.raises(ManorError, match=r"roles\.yaml:2:\d+: .*\n(.*\n)*nothing was changed"):
            setup.setup(Cluster("c", tmp_path, ClusterFile()), options, LinesDisplay())


def test_debian_before_its_release_has_no_number_and_is_new_enough() -> None:
    """`testing` and `unstable`: there `$VERSION_ID` is not set."""
    assert "${VERSION_ID:-}" in preflight.FACTS_SCRIPT
    one = facts("web1", system="debian ")
    assert list(setup.problems_of(one, [one], PACKAGES)) == []


def test_a_host_stays_in_the_list_until_its_cluster_has_forgotten_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Else nobody could say it again, and the dead one counted in every majority."""
    hosts = tuple(Host(login=name, name=name, address="") for name in ("web1", "web2"))
    cluster = Cluster("c", tmp_path, ClusterFile(hosts=hosts))
    remote = SimpleNamespace(run=lambda *_, **__: (_ for _ in ()).throw(RemoteFailed("web2: no answer")))
    monkeypatch.setattr(Cluster, "remote", lambda *_: remote)
    reach_machines(monkeypatch)
    monkeypatch.setattr(Cluster, "any_agent", lambda *_: (_ for _ in ()).throw(NoConnection("web1 is busy")))
    with pytest.raises(NoConnection):
        NodeRemoval(cluster, LinesDisplay()).remove(hosts[1])
    assert cluster.file.hosts == hosts
    monkeypatch.setattr(
        Cluster,
        "any_agent",
        lambda *_: SimpleNamespace(get=decoding(lambda path: {"peers": []} if path == "/v1/peers" else {"web1": {}})),
    )
    NodeRemoval(cluster, LinesDisplay()).remove(hosts[1])
    assert cluster.file.hosts == hosts[:1]


def test_a_node_that_has_the_package_may_listen_at_its_ports() -> None:
    one = facts("web1", listening="589A 20BB", package="1.0")
    assert list(setup.problems_of(one, [one], PACKAGES)) == []


@pytest.fixture
def etc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(on_node, "ETC", tmp_path)
    (tmp_path / "default").mkdir()
    for name in ("cantal", "verwalter"):
        (tmp_path / "default" / name).write_text('# its options\nOPTIONS=""\n')
    return tmp_path


def wanted(**changes: Any) -> on_node.Request:
    fields: dict[str, Any] = {
        "cluster_key": "k\n", "tokens": "[]\n", "options": {"cantal": "--host 1", "verwalter": "--host 1"}, "etc": None,
        "keys": {}, "delete": False, "check_only": False,
    }  # fmt: skip
    return on_node.Request(**{**fields, **changes})


def test_options_are_written_once_and_what_a_person_changed_is_left_alone(etc: Path) -> None:
    told = on_node.Result()
    on_node.configure(wanted(), told)
    assert sorted(told.changed) == ["default/cantal", "default/verwalter", "manor/cluster.key", "manor/tokens.yaml"]
    assert (etc / "default/cantal").read_text() == '# its options\nOPTIONS="--host 1"\n'
    again = on_node.Result()
    on_node.configure(wanted(), again)
    assert (again.changed, again.left_alone) == ([], [])
    (etc / "default/cantal").write_text('OPTIONS="--host 9"\n')
    other = on_node.Result()
    on_node.configure(wanted(options={"cantal": "--host 2", "verwalter": "--host 2"}), other)
    assert other.changed == ["default/verwalter"]
    assert "default/cantal was changed by hand and is left alone" in other.left_alone[0]


def test_an_older_setup_does_not_replace_the_keys_and_tokens_of_a_cluster_with_a_record(etc: Path) -> None:
    on_node.configure(wanted(cluster_key="rotated\n", tokens="- ci\n"), on_node.Result())
    (etc / "manor/cluster.json").touch()
    result = on_node.Result()
    on_node.configure(wanted(), result)
    assert [(etc / "manor" / name).read_text() for name in ("cluster.key", "tokens.yaml")] == ["rotated\n", "- ci\n"]
    assert result.changed == [] and "upgrade manor on this computer" in result.left_alone[0]


def test_files_below_etc_are_compared_and_deleted_only_if_asked(etc: Path) -> None:
    (etc / "lithos/sandboxes").mkdir(parents=True)
    (etc / "lithos/keys").mkdir()
    for name in ("lithos/sandboxes/old.yaml", "lithos/keys/site.key"):
        (etc / name).write_text("x")
    files = {"lithos/sandboxes/site.yaml": (b"new", False), "verwalter/run.sh": (b"#!", True)}
    told = on_node.Result()
    on_node.replace_etc(wanted(etc=files), told)
    assert told.changed == list(files)
    assert (etc / "verwalter/run.sh").stat().st_mode & 0o777 == 0o755
    told = on_node.Result()
    on_node.replace_etc(wanted(etc=files, delete=True), told)
    assert told.changed == ["lithos/sandboxes/old.yaml"]
    assert (etc / "lithos/keys/site.key").exists()


def test_owner_and_mode_are_set_right_also_where_the_content_is(etc: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else a daemon that may not read its key stays down, and `manor setup` has nothing to change."""
    monkeypatch.setattr(pwd, "getpwnam", lambda _: SimpleNamespace(pw_uid=os.geteuid(), pw_gid=os.getegid()))
    on_node.configure(wanted(), on_node.Result())
    key = etc / "manor/cluster.key"
    key.chmod(0o644)
    if os.geteuid() == 0:
        os.chown(key, 12_345, 12_345)
    told = on_node.Result()
    on_node.configure(wanted(), told)
    assert told.changed == ["manor/cluster.key"]
    assert (key.stat().st_uid, key.stat().st_mode & 0o777) == (os.geteuid(), 0o600)
    for executable in (False, True):
        on_node.replace_etc(wanted(etc={"verwalter/run.sh": (b"#!", executable)}), told)
    assert os.access(etc / "verwalter/run.sh", os.X_OK)


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        ([], []),
        (["manor/cluster.key"], [["restart", "cantal"], ["restart", "verwalter"]]),
        (["default/cantal", "lithos/sandboxes/a.yaml"], [["restart", "cantal"], ["reload-or-restart", "lithos"]]),
        (["verwalter/verwalter.yaml"], [["restart", "verwalter"]]),
        (["verwalter/scheduler/roles.yaml"], []),
    ],
)
def test_only_daemons_whose_files_have_changed_are_told(
    monkeypatch: pytest.MonkeyPatch, changed: list[str], expected: list[list[str]]
) -> None:
    told: list[list[str]] = []
    monkeypatch.setattr(subprocess, "run", lambda words, **_: told.append(words[1:]))
    monkeypatch.setattr(on_node, "units_in_state", lambda *_: set(on_node.DAEMONS))
    on_node.reload_daemons(changed)
    assert told == expected


def test_checking_new_files_changes_none(etc: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Not even those that a link leads to."""
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: SimpleNamespace(returncode=0))
    (etc / "lithos").mkdir()
    (tmp_path / "real.yaml").write_text("old")
    (etc / "lithos/master.yaml").symlink_to(tmp_path / "real.yaml")
    (etc / "lithos/dangling.yaml").symlink_to("nowhere")
    assert on_node.check(wanted(etc={"lithos/master.yaml": (b"new", False)})) == []
    assert (tmp_path / "real.yaml").read_text() == "old"


def test_cantal_files_that_may_hold_passwords_are_private(etc, tmp_path):
    modes = dict.fromkeys(["alerts.yaml", "db.scrape.yaml", "secrets/token"], 0o600)
    modes |= dict.fromkeys(["agent.yaml", "rules/shop.yaml"], 0o644)
    for name in modes:
        file = tmp_path / "source/cantal" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(name)
    on_node.replace_etc(wanted(etc=node_config.etc_files(tmp_path / "source")), on_node.Result())
    assert {name: (etc / "cantal" / name).stat().st_mode & 0o777 for name in modes} == modes


def test_receivers_and_rules_are_validated_by_the_agent(etc, monkeypatch):
    def run_only_cantal(command, run=subprocess.run, **options):
        if command[0] != "/usr/bin/cantal-agent":
            return SimpleNamespace(returncode=0)
        return run([sys.executable, "-m", "manor.cantal.agent", *command[1:]], **options)

    def invalid_files(alerts, rules):
        files = {"cantal/alerts.yaml": (alerts, False), "cantal/rules/a.yaml": (rules, False)}
        return {problem.partition(":")[0] for problem in on_node.check(wanted(etc=files))}

    monkeypatch.setattr(subprocess, "run", run_only_cantal)
    alerts = b"receivers: [{webhook: 'http://127.0.0.1/', bearer-token-file: /etc/cantal/secrets/not-yet}]"
    rules = b"groups: [{name: a, rules: [{alert: A, expr: '%s'}]}]"
    assert invalid_files(alerts, rules % b"up == 0") == set()
    assert invalid_files(b"receivers: 3", rules % b"up ==") == {"/etc/cantal/alerts.yaml", "/etc/cantal/rules/a.yaml"}
    assert not (etc / "cantal").exists()


def test_delete_keeps_the_files_of_the_package_and_keys_in_any_place(etc):
    kept = ["lithos/master.yaml", "verwalter/sandbox/limits.yaml", "lithos/site.key", "lithos/processes/site.yaml"]
    deleted = ["lithos/keys.old", "verwalter/templates/old/v1/a.j2", "verwalter/runtime-notes"]
    for name in kept + deleted:
        (etc / name).parent.mkdir(parents=True, exist_ok=True)
        (etc / name).touch()
    files = {"lithos/sandboxes/site.yaml": (b"", False), "verwalter/scheduler/v1/roles.yaml": (b"", False)}
    on_node.replace_etc(wanted(etc=files, delete=True, keys={str(etc / "lithos/site.key"): ""}), on_node.Result())
    assert [name for name in kept + deleted if (etc / name).exists()] == kept
    assert list((etc / "verwalter/templates").iterdir()) == []


def test_validation_sees_the_deletions_and_reports_a_timeout(etc, monkeypatch):
    (etc / "lithos/sandboxes").mkdir(parents=True)
    (etc / "lithos/sandboxes/old.yaml").touch()

    def run(command, *, timeout, **_):
        assert os.listdir(Path(command[-1]).with_name("sandboxes")) == ["new.yaml"]
        raise subprocess.TimeoutExpired(command, timeout)

    monkeypatch.setattr(subprocess, "run", run)
    [problem] = on_node.check(wanted(etc={"lithos/sandboxes/new.yaml": (b"", False)}, delete=True))
    assert problem.startswith("/usr/bin/lithos_check timed out after 600 s; ")
    assert os.listdir(etc / "lithos/sandboxes") == ["old.yaml"]


def test_each_kind_of_machine_gets_its_own_package_even_without_python():
    machines = [
        facts("a"),
        facts("b", system="debian 13", python="", architecture="arm64"),
        facts("c", system="ubuntu 24.04", python="3.12.3-0ubuntu2"),
        facts("d", system="ubuntu 26.04", python=""),
    ]
    chosen = setup.choose_packages(machines, main.parser().parse_args([])).values()
    assert [f"{one.python} {one.architecture}" for one in chosen] == [
        "3.11 amd64",
        "3.13 arm64",
        "3.12 amd64",
        "3.14 amd64",
    ]
    assert len({one.path for one in chosen}) == 4


@pytest.mark.system
@pytest.mark.parametrize(
    ("installed", "expected"),
    [
        ("1.0~dev0+git20260202000000.ffffffff", False),
        ("1.0~dev0+git20260201000000.ffffffff", False),
        ("1.0~dev0+1999999999.ffffffff", False),  # the first release used file times
        ("1.0~dev0+git20260203000000.00000000", True),
        ("1.0+git20260101000000.00000000", True),
    ],
)
def test_only_an_older_commit_or_release_is_a_downgrade(installed, expected):
    assert packages.is_downgrade(installed, "1.0~dev0+git20260202000000.12345678") is expected


@pytest.mark.system
def test_a_downgrade_must_be_requested():
    machines = [facts("a", package="99.0")]
    with pytest.raises(ManorError, match=r"a: has manor 99.0, which is newer .* --allow-downgrade"):
        setup.choose_packages(machines, main.parser().parse_args([]))
    assert "a" in setup.choose_packages(machines, main.parser().parse_args(["--allow-downgrade"]))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", {}),
        ("--- # empty", {}),
        ("\ufeff# mine\r\nnode-dead: 20s", {"node-dead": "20s"}),
        ("---\n  lithos:\n    a: b\n...\n", {"lithos": {"a": "b"}}),
        ("{}", {}),
        ('{"candidate": false}', {"candidate": False}),
        ("roles-from-releases: false\n", {"roles-from-releases": False}),
    ],
)
def test_the_default_sandbox_is_added_to_the_administrators_settings_once(etc, text, expected):
    key = x25519.Identity.generate()
    files = {"verwalter/verwalter.yaml": (text.encode(), False), "lithos/master.yaml": (b"", False)}
    for _ in range(2):
        result = on_node.Result()
        on_node.replace_etc(wanted(etc=files, delete=True, default_sandbox_key=str(key)), result)
    assert result.changed == []
    assert yaml.safe_load((etc / "verwalter/verwalter.yaml").read_bytes()) == {"roles-from-releases": True} | expected
    assert (etc / "lithos/default-sandbox.pub").read_text() == f"{key.to_public()}\n"
    (etc / "lithos/default-sandbox.yaml").write_text("memory-limit: 1Gi\n")
    on_node.replace_etc(wanted(default_sandbox_key=str(key)), result)
    assert result.changed == []


@pytest.mark.parametrize(
    ("saved", "machine", "flags", "expected"),
    [
        (False, {}, [], True),
        (False, {}, ["--no-default-sandbox"], False),
        (False, {"package": "0.9"}, [], False),
        (False, {"key": "12345678"}, [], False),
        (True, {}, [], False),
        (True, {"package": "0.9"}, ["--default-sandbox"], True),
    ],
)
def test_only_a_new_cluster_gets_the_default_sandbox_unasked(monkeypatch, tmp_path, saved, machine, flags, expected):
    reach_machines(monkeypatch, cluster_keys=("ab" * 32,) if "key" in machine else ())
    monkeypatch.setattr(setup, "gather_facts", lambda *_: facts("a", **machine))
    cluster = Cluster("c", tmp_path, ClusterFile(hosts=(Host(login="a", name="a", address=""),) * saved))
    setup.setup(cluster, main.parser().parse_args(["a", "--dry-run", "--allow-downgrade", *flags]), LinesDisplay())
    assert cluster.file.default_sandbox is expected


@pytest.mark.parametrize(("sandbox", "etc"), [(True, False), (False, True), (False, False)])
def test_setup_suggests_a_deployment_only_if_the_cluster_accepts_one(tmp_path, sandbox, etc):
    step = next_step(Cluster("c", tmp_path, ClusterFile(default_sandbox=sandbox)), has_etc=etc)
    assert ("manor deploy --cluster c" if sandbox or etc else "manor setup --default-sandbox --cluster c") in step


@pytest.mark.parametrize(
    ("saved", "keys", "warns"), [(True, (), True), (False, (), False), (True, ("ab" * 32,), False)]
)
def test_setup_of_a_wiped_cluster_says_that_backups_are_off(monkeypatch, tmp_path, capsys, saved, keys, warns):
    reach_machines(monkeypatch, cluster_keys=keys)
    monkeypatch.setattr(setup, "gather_facts", lambda *_: facts("a"))
    cluster = Cluster("c", tmp_path, ClusterFile(hosts=(Host(login="a", name="a", address=""),) * saved))
    setup.setup(cluster, main.parser().parse_args(["a", "--dry-run"]), LinesDisplay())
    assert ("off-site backups are off" in "".join(capsys.readouterr())) == warns
