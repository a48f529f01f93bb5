"""A refusal names the one command that allows the project what it needs, and that command does."""

import re
import shlex
from types import SimpleNamespace

import pytest

from manor.cli.access import sandbox
from manor.config.dialect import LITHOS
from manor.config.errors import ConfigError, ManorError
from manor.config.loader import load
from manor.deploy.provision.revocation import Revocation, is_equivalent, narrow
from manor.deploy.provision.sandboxes import widen
from manor.lithos.process_config import DEFAULT_SANDBOX_TEXT, SandboxConfig
from manor.model.allowances import Allowances
from manor.verwalter.default_sandbox import describe_default_sandbox
from tests.deploy.compose.test_compiler import Compiled

NEEDY = """
services:
  a:
    image: a
    cap_add: [SYS_PTRACE, CHOWN]
    mem_limit: 6g
    pids_limit: 5000
    networks: [shared]
    volumes: ["/etc/it's here:/a:ro", "/run/private/b:/b"]
networks: {shared: {external: true}}
"""


def config(text):
    return load(text.encode(), "shop.yaml", SandboxConfig, LITHOS).value


def test_the_commands_in_the_refusals_make_the_project_compile(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    texts = [DEFAULT_SANDBOX_TEXT]
    monkeypatch.setattr("manor.cli.project.choose_cluster", lambda name: None)
    monkeypatch.setattr(sandbox, "refresh_members", lambda cluster: None)
    monkeypatch.setattr(sandbox, "allow", lambda _, role, needed, say: texts.append(widen(texts[-1], role, needed)))
    for left in range(6, 0, -1):  # a sandbox of its own does not hide the other refusals
        with pytest.raises(ConfigError) as caught:
            Compiled(tmp_path, NEEDY, own_sandbox=left < 6, allowances=config(texts[-1]).allowances)
        commands = re.findall("`manor sandbox (allow shop .*)`", str(caught.value))
        assert len(commands) == left
        assert sandbox.main(shlex.split(commands[0])) == 0
    Compiled(tmp_path, NEEDY, own_sandbox=True, allowances=config(texts[-1]).allowances)
    final = config(texts[-1])
    assert (final.kept_capabilities, final.memory_limit, final.pids_limit) == (("SYS_PTRACE",), 6 * 2**30, 5000)
    assert final.readonly_paths == {"/etc/it's here": "/etc/it's here"} and final.own_ids


@pytest.mark.parametrize(
    "text",
    [
        "allow_published_ports:\n  - 80\n  - 90-95\n# the reason\nnetwork: routed\n",
        "\ufeffnetwork: routed # the reason\r\nallow-published-ports: [80, 90-95]\r\n",
        '{"network": "routed", "allow-published-ports": [80, "90-95"]} # the reason',
        "---\n  network: routed\n  allow-published-ports: [80, 90-95] # the reason",
    ],
)
def test_the_rest_of_a_sandbox_file_is_kept(text):
    needed = Allowances(ports=((25, 25), (91, 92)), networks=("data",))
    widened = widen(text, "shop.yaml", needed)
    assert config(widened).allowances.ports == ((80, 80), (90, 95), (25, 25))
    assert (config(widened).network, config(widened).allow_networks) == ("routed", ("data",))
    assert "# the reason" in widened and widen(widened, "shop.yaml", needed) == widened


@pytest.mark.parametrize("text", [DEFAULT_SANDBOX_TEXT, DEFAULT_SANDBOX_TEXT.replace("set-id: true", "set-id: false")])
def test_a_node_describes_its_default_sandbox_so_that_older_clients_read_it(tmp_path, text):
    (tmp_path / "master.yaml").write_text("{}")
    (tmp_path / "default-sandbox.yaml").write_text(text)
    settings = SimpleNamespace(lithos=SimpleNamespace(master=tmp_path / "master.yaml"), roles_from_releases=True)
    described = describe_default_sandbox(settings)
    assert "set-id" not in described.config
    assert described.parse_config() == config(text)


def test_grants_of_the_nodes_network_are_written_once():
    needed = Allowances(host_ports=(5432,), host_network=True, direct_ports=True)
    assert needed.command("shop") == "manor sandbox allow shop --host-port 5432 --host-network --direct-ports"
    widened = widen("network: routed\nallow-host-ports: [25]\nallow-host-network: false\n", "shop.yaml", needed)
    sandbox = config(widened)
    assert (sandbox.allow_host_ports, sandbox.allow_host_network, sandbox.direct_ports) == ((25, 5432), True, True)
    assert sandbox.network == "routed" and widen(widened, "shop.yaml", needed) == widened


GRANTS = {
    "ports": ((20, 25),),
    "capabilities": ("SYS_PTRACE",),
    "networks": ("data",),
    "readonly_paths": ("/opt/a",),
    "writable_paths": ("/opt/b",),
    "memory": 2**33,
    "pids": 5000,
    "host_ports": (5432,),
    "host_network": True,
    "direct_ports": True,
    "set_id": True,
}
PLAIN = "memory-limit: 1Gi # the reason\nallow-published-ports: [80]\n"
WIDEST = widen(PLAIN, "shop.yaml", Allowances(**GRANTS))


@pytest.mark.parametrize("name", Allowances.__struct_fields__)
def test_each_grant_can_be_revoked_alone(name):
    grant = Allowances(**{name: GRANTS[name]})
    revoked = Revocation(**{name: True}) if name in ("memory", "pids") else Revocation(named=grant)
    narrowed = narrow(WIDEST, "shop.yaml", revoked, config(PLAIN))
    assert config(WIDEST).allowances.beyond(config(narrowed).allowances) == grant
    assert "# the reason" in narrowed and narrow(narrowed, "shop.yaml", revoked, config(PLAIN)) == narrowed
    assert not is_equivalent(config(widen(PLAIN, "shop.yaml", grant)), config(PLAIN))


@pytest.mark.parametrize("default", [PLAIN, DEFAULT_SANDBOX_TEXT])
@pytest.mark.parametrize("edit", ["", "output-count: 1\n"])
def test_revoking_all_returns_to_the_default_but_keeps_other_edits(default, edit):
    widened = widen(default + edit, "shop.yaml", Allowances(**GRANTS))
    narrowed = config(narrow(widened, "shop.yaml", Revocation(all_extras=True), config(default)))
    assert is_equivalent(narrowed, config(default + edit))
    assert is_equivalent(narrowed, config(default)) == (not edit)


def test_revoking_splits_a_range_and_never_raises_a_limit():
    revoked = Revocation(named=Allowances(ports=((22, 23), (70, 90))), memory=True)
    left = config(narrow(WIDEST, "shop.yaml", revoked, config("memory-limit: 64Gi"))).allowances
    assert (left.ports, left.memory) == (((20, 21), (24, 25)), 2**33)


@pytest.mark.parametrize(
    ("revoked", "problem"),
    [
        (Revocation(named=Allowances(readonly_paths=("/opt/a/inner",))), "through `--read-path /opt/a`"),
        (Revocation(named=Allowances(readonly_paths=("/opt/b",))), "through `--write-path /opt/b`"),
        (Revocation(all_extras=True), "no default sandbox"),
    ],
)
def test_a_revocation_that_would_have_no_effect_is_refused(revoked, problem):
    with pytest.raises(ManorError, match=problem):
        narrow(WIDEST, "shop.yaml", revoked, None)
