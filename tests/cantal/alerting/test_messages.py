"""What a person reads in a notification."""

import asyncio
from collections import defaultdict
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from manor.cantal.alerting.alerts import Alert
from manor.cantal.alerting.evaluator import GroupEvaluator
from manor.cantal.alerting.problem_details import Problem, add_details
from manor.cantal.alerting.receivers import Notification
from manor.cantal.alerting.rules import builtin_groups
from manor.host.kernel.files import write_whole
from manor.http.trust.keys import generate_key
from manor.http.trust.tokens import make_token
from tests.cantal.agent_runner import Agent, running
from tests.verwalter.cluster import ALONE, SITE, running_cluster
from tests.waiting import wait_until

LOOP = Problem(
    kind="crash_loop", severity="critical", role="shop", message="shop: web is in a crash loop", remedy="Read it.",
    command="manor logs -p shop web", domains=["shop.test"],
)  # fmt: skip


def alert(name, summary, **labels):
    return Alert(tuple(sorted({"alertname": name, **labels}.items())), 0, annotations={"summary": summary}, fired_at=0)


BARE = alert("ManorProblem", "crash_loop in role shop", kind="crash_loop", role="shop", severity="critical")


def test_a_message_names_service_domain_cause_and_command_worst_first():
    alerts = [
        replace(alert("NodeDown", "n2 is down", instance="n2", severity="critical"), resolved_at=1),
        alert("Full", "n1 is full", instance="n1", device="sda", severity="warning"),
        *add_details([BARE], [replace(LOOP, role="blog", message="another project's"), LOOP], {}),
    ]
    title, body = Notification(alerts, "http://n1", {"cluster": "main"}, "n1").as_text()
    assert title == "[FIRING:2, RESOLVED:1] shop: web is in a crash loop, Full, NodeDown (main)"
    assert body.splitlines()[2:] == [
        "CRITICAL shop: web is in a crash loop",
        "  domains: shop.test",
        "  remedy: Read it.",
        "  command: manor logs -p shop web",
        'WARNING Full: n1 is full {device="sda"}',
        "RESOLVED NodeDown: n2 is down",
    ]


def test_an_alert_does_not_depend_on_its_details():
    assert add_details([BARE], [], {}) == [BARE]
    (detailed,) = add_details([BARE], [replace(LOOP, message=name) for name in "abcdefg"], {})
    assert detailed.annotations["summary"] == "a; b; c; d; e; and 2 more"
    assert add_details([BARE], [], {BARE.labels: detailed}) == [detailed]


@pytest.mark.system
@pytest.mark.slow
def test_an_agent_gets_the_words_from_a_verwalter_that_needs_credentials(tmp_path, monkeypatch):
    write_whole(tmp_path / "cluster.key", generate_key().encode(), mode=0o600)
    write_whole(tmp_path / "tokens.yaml", make_token("ann", "admin")[1].encode(), mode=0o600)
    (tmp_path / "metrics").mkdir()
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path / "metrics"))
    with running_cluster(tmp_path, "alpha", settings=ALONE) as cluster:
        monkeypatch.delenv("PROMETHEUS_MULTIPROC_DIR")
        cluster.write("alpha", "scheduler/v1/roles.yaml", SITE.replace("3,", "3, placement: {max-per-node: 1},"))
        flags = [
            f"--verwalter-url={cluster.address['alpha']}:{cluster.port}",
            f"--cluster-key-file={tmp_path}/cluster.key",
        ]
        agent = Agent(tmp_path, int(cluster.id("alpha"), 16), *flags)

        def summaries():
            return " ".join(found["annotations"]["summary"] for found in agent.prometheus("alerts")["alerts"])

        with running(agent):
            wait_until(lambda: "site: 2 instances of web cannot be placed" in summaries(), within_s=120)


def test_a_problem_does_not_resolve_while_no_leader_looks_for_it():
    group = next(group for group in builtin_groups() if group.name == "services")
    replica = SimpleNamespace(rules=defaultdict(lambda: SimpleNamespace(alerts={}, error="")), track=lambda: None)
    cluster = SimpleNamespace(identity=SimpleNamespace(interval_ms=1000))
    evaluator = GroupEvaluator("", group, cluster, replica, {"ExternalLabels": {}, "ExternalURL": ""})
    (rule,) = (compiled for compiled in evaluator.rules if compiled.rule.name == "ManorProblem")

    def alerts_after(kinds, times):
        evaluator._query = AsyncMock(return_value=([({"kind": kind}, 1.0) for kind in kinds], []))
        for now in times:
            asyncio.run(evaluator._evaluate(rule, now))
        return {dict(labels)["kind"] for labels in replica.rules[rule.key].alerts}

    assert alerts_after(["crash_loop"], (0, 100)) == {"crash_loop"}
    assert alerts_after(["no_leader"], (200, 900)) == {"crash_loop", "no_leader"}
    assert alerts_after([], (1000, 1100)) == set()
