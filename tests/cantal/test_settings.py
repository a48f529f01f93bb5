"""Limits, credentials and notification settings in cantal's files take effect."""

import contextlib
import http.client
import json
import ssl

import pytest

from manor.cantal import agent_process
from manor.cantal.agent import parse_options
from manor.cantal.alerting.rules import builtin_groups
from manor.cantal.integrations.integration import Credentials
from manor.config.dialect import CANTAL
from manor.config.loader import load
from tests.cantal.agent_runner import Agent, running
from tests.cantal.integrations.test_integrations import METRICS, Target, target  # noqa: F401
from tests.cantal.sources.test_containers import put
from tests.verwalter.certificates.pebble import self_signed
from tests.waiting import wait_until


def credentials(text):
    return load(text.encode(), "a.scrape.yaml", Credentials, CANTAL).value


def test_a_password_is_read_from_its_file(tmp_path):
    (tmp_path / "password").write_text("open sesame\n")
    given = credentials(f"basic-auth: {{username: Aladdin, password-file: {tmp_path}/password}}")
    assert given.headers() == {"Authorization": "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ=="}


def test_a_private_ca_and_a_client_certificate(tmp_path):
    for side in ("server", "client"):
        for suffix, text in zip(("pem", "key"), self_signed(side), strict=True):
            (tmp_path / f"{side}.{suffix}").write_text(text)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=tmp_path / "client.pem")
    context.load_cert_chain(tmp_path / "server.pem", tmp_path / "server.key")
    context.verify_mode = ssl.CERT_REQUIRED
    server = Target(context)

    def fetch(*options):
        tls = credentials(f"tls: {{{', '.join(options)}}}").ssl()
        with contextlib.closing(http.client.HTTPSConnection(*server.server_address, context=tls)) as connection:
            connection.request("GET", "/")
            return connection.getresponse().read()

    trust, identity = (
        f"ca-file: {tmp_path}/server.pem",
        f"cert-file: {tmp_path}/client.pem, key-file: {tmp_path}/client.key",
    )
    try:
        assert fetch(trust, identity) == METRICS
        for incomplete in (trust, identity):
            with pytest.raises(OSError):
                fetch(incomplete)
    finally:
        server.shutdown()
        server.server_close()


def test_the_limits_of_agent_yaml_reach_the_collector(tmp_path, monkeypatch):
    class Reached(Exception):
        pass

    def collector(options):
        raise Reached(options)

    put(tmp_path / "agent.yaml", "series: {max-per-user: 30, max-per-directory: 20}\narchive: {max-megabytes: 12}\n")
    monkeypatch.setattr(agent_process, "Collector", collector)
    with pytest.raises(Reached) as reached:
        agent_process.AgentProcess(parse_options(["--config-dir", str(tmp_path)]), host_name="a")
    (options,) = reached.value.args
    assert (options.program_limits.per_user, options.program_limits.per_directory) == (30, 20)
    assert options.archive_bytes_max == 12_000_000


@pytest.mark.system
@pytest.mark.slow
def test_a_notification_has_the_external_url_and_labels_and_is_repeated(tmp_path, target):  # noqa: F811
    agent = Agent(tmp_path, 1)
    settings = {
        "receivers": [{"webhook": f"http://127.0.0.1:{target.server_address[1]}/"}],
        "group-wait": 0,
        "repeat-interval": "10s",
        "external-url": "https://manor.example.com/",
        "external-labels": {"site": "east"},
        "disable-rules": [rule.name for group in builtin_groups() for rule in group.rules],
    }
    put(tmp_path / "config/alerts.yaml", json.dumps(settings))
    put(tmp_path / "config/rules/a.yml", "groups: [{name: a, interval: 1s, rules: [{alert: Always, expr: vector(1)}]}]")
    with running(agent):
        wait_until(lambda: len(target.written) >= 2)
    first, second = map(json.loads, target.written[:2])
    assert first["externalURL"] == "https://manor.example.com"
    assert [alert["labels"] for alert in first["alerts"]] == [{"alertname": "Always", "site": "east"}]
    assert second["alerts"] == first["alerts"]
