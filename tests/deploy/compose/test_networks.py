"""How `networks`, `network_mode` and `extra_hosts` compile."""

import pytest

from manor.config.errors import ConfigError
from manor.model.allowances import Allowances
from tests.deploy.compose.test_compiler import Compiled, directory  # noqa: F401

# ruff: noqa: F811

COMPOSE = """
services:
  plain: {image: x, extra_hosts: ["host.docker.internal:host-gateway", "old=192.0.2.9"]}
  app: {image: x, networks: [default, back], ports: ["8080:80"]}
  db: {image: x, networks: [back], ports: ["5432:5432"]}
  alone: {image: x, network_mode: none}
  nightly: {image: x, networks: [back], x-manor: {schedule: "1 2 * * *"}}
networks: {back: {internal: true, name: private}}
"""


def test_each_service_and_command_is_in_its_own_networks(directory):
    compiled = Compiled(directory, COMPOSE)
    configs = {name: compiled.config(name) for name in ("plain", "app", "db", "alone", "nightly")}
    assert {name: (config.networks, config.internal) for name, config in configs.items()} == {
        "plain": (("shop_default",), False),
        "app": (("private", "shop_default"), False),
        "db": (("private",), True),
        "alone": (("shop_alone.none",), True),
        "nightly": (("private",), True),
    }
    daemons = compiled.role["daemons"]
    assert all(tuple(daemon["networks"]) == configs[name].networks for name, daemon in daemons.items())
    assert configs["plain"].extra_hosts == {"host.docker.internal": "host-gateway", "old": "192.0.2.9"}
    assert daemons["app"]["publish"] == ["8080:80"] and "publish" not in daemons["db"]
    assert "only `internal` networks publishes no port" in compiled.warnings and "ignored" not in compiled.warnings


def test_services_in_one_network_namespace_stay_together(directory):
    compiled = Compiled(directory, """
services:
  app: {image: x, container_name: main, networks: [back], ports: ["81:80"], dns: 192.0.2.1, extra_hosts: [a=192.0.2.9]}
  proxy: {image: x, network_mode: "service:app", deploy: {update_config: {order: start-first}}}
  agent: {image: x, network_mode: "container:main", depends_on: {app: {condition: service_healthy}}}
  nightly: {image: x, network_mode: "service:proxy", x-manor: {schedule: "1 2 * * *"}}
  other: {image: x, networks: [back]}
networks: {back: }
""")  # fmt: skip
    for name in ("app", "proxy", "agent", "nightly"):
        config = compiled.config(name)
        assert (config.shared_network, config.named_volumes) == ("app.network", ("app.network",))
        assert (config.networks, config.dns, config.extra_hosts) == (("shop_back",), ("192.0.2.1",), {"a": "192.0.2.9"})
    assert (compiled.config("other").shared_network, compiled.config("other").named_volumes) == (None, ())
    daemons = compiled.role["daemons"]
    assert daemons["proxy"] == {"update-order": "stop-first", "networks": ["shop_back"]}, "it may serve app's port"
    assert daemons["agent"]["after"] == ["app"] and compiled.warnings == ""


def test_the_host_network_needs_a_grant(directory):
    text = 'services: {proxy: {image: x, network_mode: host, ports: ["80:80"]}}'
    with pytest.raises(ConfigError, match="`manor sandbox allow shop --host-network`"):
        Compiled(directory, text)
    compiled = Compiled(directory, text, allowances=Allowances(host_network=True))
    assert (compiled.config("proxy").host_network, compiled.config("proxy").networks) == (True, ())
    assert compiled.role["daemons"]["proxy"] == {"placement": {"max-per-node": 1}, "update-order": "stop-first"}
    assert "`ports` is ignored" in compiled.warnings


@pytest.mark.parametrize(
    ("owner", "member", "error"),
    [
        ("", "network_mode: 'container:elsewhere'", "`network_mode: container:elsewhere` is not supported"),
        ("", "network_mode: 'service:app', ports: ['81:81']", "move `ports` there"),
        ("scale: 2", "network_mode: 'service:app'", "cannot be scaled"),
        ("deploy: {mode: global}", "network_mode: 'service:app'", "the same `deploy.mode`"),
        ("cap_add: [NET_ADMIN]", "network_mode: 'service:app'", "would bypass its VPN"),
        ("network_mode: 'service:side'", "network_mode: 'service:app'", "each other's network"),
        ("", "network_mode: host, sysctls: [net.core.somaxconn=1]", "set `net.core.somaxconn` on the machine"),
    ],
)
def test_a_network_mode_that_cannot_work_is_refused(directory, owner, member, error):
    with pytest.raises(ConfigError, match=error):
        Compiled(directory, f"services:\n  app: {{image: x, {owner}}}\n  side: {{image: x, {member}}}")


def test_host_gateway_names_the_command_that_opens_its_ports(directory):
    text = "services: {app: {image: x, extra_hosts: ['node:host-gateway'], environment: {%s}}}"
    used = "URL: 'pg://me@node:5432/x', WEB: 'http://node:80', MAIL_HOST: node, MAIL_PORT: 25, OTHER: 'a.node:1'"
    assert "`manor sandbox allow shop --host-port PORT`" in Compiled(directory, text % "").warnings
    assert "`manor sandbox allow shop --host-port 25 --host-port 5432`" in Compiled(directory, text % used).warnings
    assert Compiled(directory, text % used, allowances=Allowances(host_ports=(25, 5432))).warnings == ""


NODES = {"node_addresses": ["10.0.0.1", "node1", "db"]}
WITH_SETTINGS = "services: {app: {image: x, ports: ['8080:80'], %s}, db: {image: x}}"


@pytest.mark.parametrize(
    ("settings", "port"),
    [
        ("environment: {API: 'http://10.0.0.1:9000/'}", "9000"),
        ("environment: {DB_HOST: node1, DB_PORT: 9000}", "9000"),
        ("command: [serve, '--cache=10.0.0.1:9000']", "9000"),
        ("extra_hosts: ['old:10.0.0.1'], environment: {API: 'old:9000'}", "9000"),
        ("environment: {URL: 'postgres://me:secret@10.0.0.1/shop'}", "PORT"),
        ("environment: {PGHOST: 10.0.0.1}", "PORT"),
    ],
)
def test_a_nodes_own_address_names_the_command_that_opens_its_port(directory, settings, port):
    text = WITH_SETTINGS % settings
    (warning,) = Compiled(directory, text, **NODES).warnings.splitlines()
    assert warning.endswith(f"`manor sandbox allow shop --host-port {port}`")
    assert Compiled(directory, text, allowances=Allowances(host_ports=(9000,)), **NODES).warnings == ""


@pytest.mark.parametrize(
    "value", ["10.0.0.1", "http://10.0.0.1/", "https://node1:443", "http://10.0.0.1:8080", "10.0.0.11:1", "db:5432"]
)
def test_an_open_port_another_host_or_the_projects_public_address_gets_no_warning(directory, value):
    text = WITH_SETTINGS % f"environment: {{PUBLIC_HOST: '{value}'}}"
    assert Compiled(directory, text, **NODES).warnings == ""
