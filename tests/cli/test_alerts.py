"""`manor alerts`, with a node's real files, agent and mail server. Only SSH is left out."""

import io
import signal
from types import SimpleNamespace

import pytest

from manor.cli.nodes.alerts import main, parse_receiver
from manor.deploy.provision import planning, receivers
from manor.deploy.provision.clusters import ClusterFile, Host
from manor.deploy.provision.node_store import RECEIVERS, NodeStore
from manor.deploy.provision.record import AlertReceiver
from manor.http.client import Client
from manor.http.trust.keys import generate_key
from tests.cantal.agent_runner import Agent, running
from tests.cantal.alerting.receivers import mail_server

SLACK = "https://hooks.slack.com/services/T0000/B0000/abcdefghijklmnopqrstuvwx"


@pytest.mark.parametrize(
    ("url", "given", "service", "kind"),
    [
        ("mailtos://alerts:PASSWORD@example.com?smtp=mail.example.com&to=ops@example.com", None, "email", "apprise"),
        ("ntfys://ntfy.example.com/shop", None, "ntfy", "apprise"),
        (SLACK, None, "slack", "apprise"),
        (f"https://discord.com/api/webhooks/{'1' * 18}/{'a' * 64}", None, "discord", "apprise"),
        (SLACK, "webhook", "webhook", "webhook"),
        ("https://hooks.example.com/alerts", None, "webhook", "webhook"),
        ("http://10.0.0.9:9093", "alertmanager", "alertmanager", "alertmanager"),
    ],
)
def test_the_type_follows_from_the_url(url, given, service, kind):
    assert parse_receiver(url, given) == (service, AlertReceiver(kind, url))


@pytest.mark.parametrize("url", ["", "secret@a.test", "nope://secret", "http://u:secret@a.test/", "http://a/\nsecret"])
def test_a_bad_url_is_refused_without_quoting_it(url, capsys):
    assert main(["add", url]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "URL" in line and "secret" not in line


@pytest.fixture
def agent(tmp_path, monkeypatch):
    store = NodeStore(tmp_path, lambda _keys: agent.signal(signal.SIGHUP))
    store.install(planning.new_record("shop", ClusterFile(), generate_key(), default_sandbox=False))
    agent = Agent(tmp_path, 1, f"--receivers-file={store.path(RECEIVERS)}")
    client = Client(agent.address)
    hosts = [Host(login="a", name="a", address="a")]
    survey = SimpleNamespace(require_record=store.read_record, configured={"a": store.read()}, hosts=lambda: hosts)
    cluster = SimpleNamespace(file=None, agent=lambda *_: client, any_agent=lambda _: client)

    def publish(_nodes, _survey, record):
        store.install(record)
        return {}

    monkeypatch.setattr("manor.cli.project.choose_cluster", lambda _: cluster)
    monkeypatch.setattr(receivers, "survey_cluster", lambda *_: survey)
    monkeypatch.setattr(receivers, "publish", publish)
    with running(agent):
        yield agent


@pytest.mark.system
@pytest.mark.slow
def test_a_receiver_is_added_only_if_it_works(agent, monkeypatch, capsys):
    def alerts(*words, status=0):
        assert main(words) == status
        output = "".join(capsys.readouterr())
        assert "secret" not in output
        return output

    broken = f"http://{agent.address}/v1/secret"
    assert "nothing was added" in alerts("add", broken, status=1)
    assert "nobody receives" in alerts("list")
    with mail_server() as (url, mails):
        monkeypatch.setattr("sys.stdin", io.StringIO(f"{url}\n"))
        mail_id = alerts("add", "-").split()[1].rstrip(";")
        assert any("this is only a test" in mail for mail in mails)
        assert alerts("add", url, "--no-test") == f"{mail_id} exists already\n"
        for flags in (["--deployments"], []):
            assert alerts("add", url, "--no-test", *flags).startswith(f"{mail_id} exists already")
            assert "(also deployments)" in alerts("list")
        broken_id = alerts("add", broken, "--no-test").split()[1]
        rows = [line.split() for line in alerts("test", status=1).splitlines()[1:]]
        assert {row[0]: row[2] for row in rows} == {mail_id: "sent", broken_id: "status"}
    assert mail_id in alerts("remove", broken, status=1)
    alerts("remove", mail_id)
    assert alerts("list").split()[2:] == [broken_id, f"webhook:{agent.address}"]


@pytest.mark.parametrize("client", ["ptb", "canary"])
def test_a_webhook_from_a_beta_client_of_discord_is_recognised(client):
    address = f"discord.com/api/webhooks/{'1' * 18}/{'a' * 64}"
    expected = AlertReceiver("apprise", f"https://{address}")
    assert parse_receiver(f"https://{client}.{address}", None) == ("discord", expected)
