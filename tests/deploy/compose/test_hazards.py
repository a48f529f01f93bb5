"""What manor cannot do as Docker does, and can hurt, stops a deployment until one line settles it."""

import re
from pathlib import Path

import pytest

from manor import cli
from tests.deploy.compose.test_compiler import Compiled

EXAMPLES = Path(__file__).parents[3] / "examples"
PROTECTED = "x-manor: {routes: [{domain: a.test, port: 8000, allow: [10.0.0.0/8]}]}"
NETWORK = "}}\nnetworks: {default: {"


@pytest.fixture
def check(tmp_path, monkeypatch, capsys):
    """Return a function that runs `manor config -q` on a service's keys, and returns its status and findings."""
    monkeypatch.chdir(tmp_path)

    def check(keys):
        Path("compose.yaml").write_text(f"name: shop\nservices: {{app: {{image: app, {keys}}}}}")
        status = cli.main(["config", "-q"])
        output, errors = capsys.readouterr()
        assert not output
        return status, errors

    return check


@pytest.mark.parametrize(
    ("template", "hazardous", "settled"),
    [
        ("ports: ['%s']", "5432:5432", "0.0.0.0:5432:5432"),
        ("ports: ['%s']", "6380:6379", "127.0.0.1:6380:6379"),
        (f"ports: ['%s'], {PROTECTED}", "8080:8000", "127.0.0.1:8080:8000"),
        (f"ports: ['%s'], {PROTECTED}", "8080:8000", "80:8000"),
        ("environment: {A: '%s'}", "${ADMIN_PASSWORD}", "${ADMIN_PASSWORD:-}"),
        ("environment: {A: '%s'}", "postgres://app:$DB_PASS@db", "$UNSET_DSN"),
        ("security_opt: ['%s']", "seccomp=./strict.json", "seccomp=unconfined"),
        ("security_opt: ['%s']", "apparmor:strict", "apparmor:unconfined"),
        ("security_opt: ['%s']", "label=type:strict_t", "label=disable"),
        ("logging: {driver: %s}", "gelf", "journald"),
        ("build: {dockerfile_inline: FROM a, network: %s}", "none", "host"),
        ("build: {dockerfile_inline: FROM a, %s}", "no_cache_filter: [a]", "no_cache: true"),
        ("build: {dockerfile_inline: FROM a, %s}", "extra_hosts: ['pypi=10.0.0.1']", "args: [INDEX=10.0.0.1]"),
        (
            "volumes: [{type: bind, source: ., target: /a, read_only: true, bind: {recursive: %s}}]",
            "disabled",
            "enabled",
        ),
        ("cap_add: [%s]", "NET_ADMIN", "NET_RAW"),
        ("pull_policy: %s", "never", "missing"),
        ("pre_stop: [{command: flush, %s}]", "privileged: true", "user: root"),
        ("networks: {default: {%s}}", "ipv4_address: 10.0.0.2", "priority: 1"),
        (NETWORK + "driver: %s", "macvlan", "bridge"),
        (NETWORK + "driver_opts: {com.docker.network.%s}", "bridge.host_binding_ipv4: 127.0.0.1", "driver.mtu: 1400"),
        ("%s: {schedule: daily}", "x-manro", "x-other"),
    ],
)
def test_a_hazard_is_refused_with_its_position_until_it_is_settled(check, template, hazardous, settled):
    status, errors = check(template % hazardous)
    assert status == 1 and "hazard: compose.yaml:" in errors, errors
    status, errors = check(template % settled)
    assert status == 0 and "hazard" not in errors, errors


@pytest.mark.parametrize(
    "rest", ["}, debug: {profiles: [debug], image: '$A_PASSWORD'", "}}\nx-manor: {env: cluster}\n#"]
)
def test_an_unset_password_is_no_hazard_if_the_deployment_does_not_need_it_from_here(check, rest):
    status, errors = check(f"command: [serve{', $A_PASSWORD' * ('cluster' in rest)}]{rest}")
    assert status == 0 and errors.startswith("warning: compose.yaml:2:"), errors


def test_a_dependency_with_restart_is_obeyed(tmp_path):
    text = """
services:
  web:
    image: web
    links: [cache]
    depends_on: {db: {condition: service_healthy, restart: true}, queue: {condition: service_started}}
  db: {image: db}
  cache: {image: cache}
  queue: {image: queue}
"""
    compiled = Compiled(tmp_path, text)
    assert compiled.native.spec.daemons["web"].restarts_with == ["cache", "db"]
    assert not compiled.warnings + compiled.hazards


@pytest.mark.parametrize("example", sorted(EXAMPLES.glob("*/compose.yaml")), ids=lambda file: file.parent.name)
def test_an_example_meets_no_hazard(example, monkeypatch, capsys):
    monkeypatch.chdir(example.parent)
    for name in re.findall(r"\$\{(\w+):\?", example.read_text()):
        monkeypatch.setenv(name, "shop.example.com")
    assert cli.main(["config", "-q"]) == 0, capsys.readouterr().err
