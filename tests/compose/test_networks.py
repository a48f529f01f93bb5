"""How `networks`, `network_mode` and `extra_hosts` compile."""

from tests.compose.test_compiler import Compiled, directory  # noqa: F401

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
