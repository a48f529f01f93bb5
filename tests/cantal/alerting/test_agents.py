"""Alerting with real agents and receivers."""

import json
import signal

import pytest

from manor.cantal.command import main
from tests.cantal.agent_runner import Agent, introduce, running
from tests.cantal.alerting.receivers import alertmanager, mail_server
from tests.cantal.integrations.test_integrations import target  # noqa: F401
from tests.cantal.sources.test_containers import put
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = pytest.mark.system

RULES = """
groups:
- name: example
  interval: 1s
  rules:
  - {record: "job:up:sum", expr: sum by (job) (up)}
  - alert: Few
    expr: job:up:sum < 2
    annotations: {summary: 'only {{ query "up" | first | label "instance" }} runs {{ $labels.job }}'}
  - {alert: Later, expr: up, for: 1h}
  - {alert: Broken, expr: node_cpu_seconds_total * on () node_cpu_seconds_total}
"""


def test_rules_reach_a_webhook_the_api_and_the_command(tmp_path, target, capsys):  # noqa: F811
    def received(name, status):
        alerts = [alert for body in list(target.written) for alert in json.loads(body)["alerts"]]
        return [alert for alert in alerts if (alert["labels"]["alertname"], alert["status"]) == (name, status)]

    agent, target.statuses = Agent(tmp_path, 1), [500]
    url = ["--url", f"http://{agent.address}"]
    with running(agent):
        assert agent.prometheus("rules")["groups"][0]["rules"][0]["name"] == "NodeDown"
        assert main(["alerts", "test", *url]) == 1
        assert "no receivers" in capsys.readouterr().err
        hooks = [{"webhook": f"http://127.0.0.1:{port}/secret"} for port in (target.server_address[1], free_port())]
        put(tmp_path / "config/alerts.yaml", json.dumps({"receivers": hooks, "group-wait": 0}))
        put(tmp_path / "config/rules/a.yml", RULES)
        agent.signal(signal.SIGHUP)

        alert = wait_until(lambda: received("Few", "firing"), tolerate=OSError)[0]
        assert alert["labels"] == {"alertname": "Few", "job": "node"}
        assert alert["generatorURL"].startswith(f"http://{agent.address}/explore?query=job")
        wait_until(
            lambda: agent.values('ALERTS{alertname="Few"}') == {"alertname=Few,alertstate=firing": 1}, tolerate=OSError
        )
        expected = [("firing", "ok"), ("pending", "ok"), ("inactive", "err")]
        wait_until(
            lambda: (
                expected
                == [(r["state"], r["health"]) for r in agent.prometheus("rules", type="alert")["groups"][-1]["rules"]]
            ),
            tolerate=OSError,
        )
        wait_until(
            lambda: main(["alerts", *url]) == 0 and "only node-1 runs node" in capsys.readouterr().out, tolerate=OSError
        )

        assert main(["alerts", "test", *url]) == 1
        output = capsys.readouterr().out
        assert "Cannot connect" in output.splitlines()[2]
        assert "secret" not in output + agent.log.read_text()
        wait_until(lambda: received("TestAlert", "firing"), tolerate=OSError)

        put(tmp_path / "config/rules/a.yml", RULES.replace("< 2", "< 0"))
        agent.signal(signal.SIGHUP)
        wait_until(lambda: received("Few", "resolved"), tolerate=OSError)
        assert agent.stop() == 0


@pytest.mark.slow
def test_a_dead_node_is_reported_although_the_sender_dies_too(tmp_path):
    agents = [Agent(tmp_path, number, "--cluster-name", "shop") for number in (1, 2, 3, 4)]
    with mail_server() as (mail_url, mails), alertmanager(tmp_path) as (manager_url, down):
        put(
            tmp_path / "config/alerts.yaml",
            json.dumps({"receivers": [{"apprise": mail_url}, {"alertmanager": manager_url}]}),
        )
        with running(*agents):
            introduce(agents)
            wait_until(lambda: all(agent.sees_alive(agents) for agent in agents), tolerate=OSError)
            wait_until(
                lambda: agents[1].values("cantal_alerting_leader == 1") == {"instance=node-1": 1}, tolerate=OSError
            )
            agents[3].kill()
            wait_until(lambda: agents[0].state_of(agents[3]) == "dead", tolerate=OSError)
            agents[0].kill()
            wait_until(lambda: down() == {"node-1", "node-4"}, tolerate=OSError)
            mail = wait_until(lambda: [m for m in mails if "node-1 is down" in m and "node-4 is down" in m])[0]
            assert mail.startswith("[FIRING:")
            assert "http://127.0.0.1:" in mail
            agents[0].start().post("/v1/join", {"address": agents[1].address})
            wait_until(lambda: down() == {"node-4"}, tolerate=OSError)
