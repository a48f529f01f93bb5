"""On real daemons, problems appear with their cause and clear with it, in the API, the commands and the series."""

import json
import os

import pytest
from prometheus_client.multiprocess import MultiProcessCollector

from manor.cli import verwalter_ctl as ctl
from manor.cli.doctor.cluster import check_problems
from manor.cli.nodes import status
from manor.deploy.client.problems import fetch_problems
from manor.deploy.client.usage import fetch_usage
from manor.deploy.provision import clusters
from manor.http.client import Client, ClientError
from manor.http.trust.keys import generate_key
from manor.model.health.usage import QUERIES
from manor.model.responses import Decisions
from tests.lithos.conftest import guest, machine  # noqa: F401
from tests.lithos.machine import BIN, shell
from tests.verwalter.cluster import ALONE, SITE, running_cluster
from tests.waiting import wait_until
from tests.web.real_agents import one_machine

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]
ROLES = "scheduler/v1/roles.yaml"


def client(cluster, name="alpha"):
    return Client(f"{cluster.address[name]}:{cluster.port}")


def expect(agent, *kinds, saying="", among_others=False):
    """Wait for these kinds of problems; return the first. A node that has just started may give another reason."""
    seen = []

    def first():
        return next((one for one in seen if one.kind in kinds[:1] and saying in one.message), None)

    def matches():
        try:
            seen[:] = fetch_problems(agent).problems
        except ClientError:
            return False
        found = {one.kind for one in seen}
        return (found >= set(kinds) if among_others else found == set(kinds)) and (not kinds or first())

    wait_until(matches, (kinds, saying, seen), 120)
    return first()


@pytest.mark.slow
def test_mistakes_in_the_configuration(tmp_path):
    with running_cluster(tmp_path, "alpha", settings=ALONE) as cluster:
        agent = client(cluster)
        expect(agent)
        for file, text, kind, message in [
            (ROLES, SITE.replace("3,", "3, placement: {require: [gpu]},"), "unplaceable", "gpu"),
            (ROLES, SITE.replace("{web:", "{wbe: {instances: 1}, web:"), "daemon_missing", "`wbe`"),
            (ROLES, SITE + "  new: {version: {pin: v9}}\n", "role_frozen", "v9"),
            (ROLES, "roles: [", "verwalter_error", "roles.yaml:"),
            ("runtime/site/v0.yaml", "daemons: {web: {config: /c}}\n", "release_unusable", "`image`"),
            ("templates/site/v1/site.txt.j2", "{{ misspelt }}", "render_failed", "misspelt"),
        ]:
            path = tmp_path / "alpha/etc" / file
            before = path.read_text() if path.exists() else None
            cluster.write("alpha", file, text)
            expect(agent, kind, saying=message)
            path.unlink() if before is None else cluster.write("alpha", file, before)
            expect(agent)
        cluster.write("alpha", ROLES, SITE + "  undeployed: {}\n")
        wait_until(lambda: "undeployed" in agent.get("/v1/roles"))
        expect(agent)


def test_all_consumers_show_the_same_problem(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    shop = clusters.Cluster.of_host("root@shop")

    def series():
        samples = [one for family in MultiProcessCollector(None).collect() for one in family.samples]
        return [one.labels for one in samples if one.name == "manor_problem" and one.value == 1]

    with running_cluster(tmp_path, "alpha", settings=ALONE) as cluster:
        agent = client(cluster)
        monkeypatch.setattr(clusters.Cluster, "any_agent", lambda _: agent)
        cluster.write("alpha", ROLES, SITE.replace("3,", "3, placement: {max-per-node: 1},"))
        message = expect(
            agent, "unplaceable", saying="2 instances of web cannot be placed: alpha: max-per-node"
        ).message
        assert status.main(["--cluster", "root@shop"]) == 1
        first, second, *_ = capsys.readouterr().out.splitlines()
        assert first == f"! {message}" and second.endswith("(`verwalter-ctl explain site --cluster root@shop`)")
        assert ctl.main(["--url", agent.url, "--json", "failed"]) == 0
        assert {"node": "", "role": "site", "kind": "unplaceable", "error": message} in json.loads(
            capsys.readouterr().out
        )
        assert next(check_problems(shop, [shop.remote("root@shop")])).message.startswith(message)
        wait_until(lambda: series() == [{"kind": "unplaceable", "role": "site", "node": "", "severity": "warning"}])
        cluster.write("alpha", ROLES, SITE)
        wait_until(lambda: series() == [] and status.main(["--cluster", "root@shop"]) == 0)


@pytest.mark.slow
def test_a_real_cantal_has_the_usage(tmp_path):
    with one_machine(tmp_path) as (_, verwalter):

        def complete():
            usage = fetch_usage(Client(verwalter), QUERIES)
            return usage.error is None and all(usage.readings[name] for name in ("cpu", "memory", "clock")) and usage

        readings = wait_until(complete).readings
        assert 0 < readings["memory"][0].value < 1
        assert readings["cpu"][0].value < 0.9, "load that began seconds ago is not sustained"
        for disk in readings["disk"]:
            real = os.statvfs(disk.mountpoint)
            used = real.f_blocks - real.f_bfree
            assert disk.value == pytest.approx(used / (used + real.f_bavail), abs=0.2)


@pytest.mark.slow
def test_nodes_fail_and_return_and_history_outlives_its_leader(tmp_path):
    (tmp_path / "cluster.key").touch(mode=0o600)
    (tmp_path / "cluster.key").write_text(generate_key() + "\n")
    settings = "election: {message-timeout: [4s, 6s], overslept: 30s, hosts-fresh: 30s, unresponsive-after: 10s}\n"
    with running_cluster(tmp_path, "alpha", "beta", "gamma", settings=settings + "node-dead: 5s\n") as cluster:
        expect(client(cluster))
        scale = {"role": "site", "action": "scale", "daemon": "web", "count": 4}
        wait_until(lambda: cluster.ask("alpha", "action", scale)[0] == 200)

        def scaling(name):
            found = client(cluster, name).get("/v1/decisions?role=site&text=SCALED", Decisions)
            return found.decisions[0] if found.decisions else None

        decision = wait_until(lambda: (found := scaling("alpha")) and found.has_details and found)
        old = decision.leader
        one, other = sorted(set(cluster.names) - {old})
        agent = client(cluster, one)
        cluster.wait_stable()
        cluster.kill(old)
        wait_until(lambda: expect(agent, "node_unmanaged").node == old)
        cluster.states(one, {old: "suspect"})
        cluster.states(other, {old: "suspect"})
        assert expect(agent, "node_silent").node == old
        cluster.states(one, {old: "dead"})
        cluster.states(other, {old: "dead"})
        assert expect(agent, "node_dead").node == old
        assert old in agent.get("/v1/decisions", Decisions).unreachable
        cluster.states(one, {})
        cluster.states(other, {})
        cluster.start(old)
        expect(agent)
        wait_until(lambda: scaling(one) == decision)
        wait_until(lambda: (cluster.ask(one, f"history/{decision.id}")[1] or {}).get("id") == decision.id)

        cluster.kill(old)
        cluster.kill(other)
        cluster.states(one, {old: "dead", other: "dead"})
        expect(agent, "no_leader", "minority", among_others=True)
        assert agent.get("/v1/decisions", Decisions).decisions, "history needs no leader"
        cluster.states(one, {})
        cluster.start(old, other)
        expect(agent)


@pytest.mark.slow
def test_containers_crash_and_jobs_fail(tmp_path, machine, monkeypatch):  # noqa: F811
    monkeypatch.setenv("PATH", f"{BIN}:{os.environ['PATH']}")
    check = "test -e /data/fixed || { echo no database; exit 3; }"
    image = machine.image(
        "first", {"web": shell(f"{check}; exec busybox sleep 1000"), "job": shell(check, kind="Command")}
    )
    machine.processes({})
    machine.start()
    wait_until(machine.status)
    with running_cluster(tmp_path, "alpha", settings=f"{ALONE}lithos: {{master: {machine.config}}}\n") as cluster:
        agent = client(cluster)
        for file, text in {
            "templates/shop/v1/p.j2": "web-a: {image: first, config: /config/web.yaml}\n"
            "job: {kind: Command, image: first, config: /config/job.yaml}\n",
            "templates/shop/v1/p.render.yaml": "templates: {p: p.j2}\ncommands:\n"
            f"- !Cmd [{BIN}/lithos_switch, '--master={machine.config}', shop, '{{{{ files.p }}}}']\n",
            "runtime/shop/v1.yaml": "daemons: {web: {image: first, config: /config/web.yaml}}\n"
            "commands: {job: {image: first, config: /config/job.yaml}}\n",
            ROLES: SITE + "  shop: {template: shop/v1, daemons: {web: {instances: 1}}, commands: {job: {}}}\n",
        }.items():
            cluster.write("alpha", file, text)
        loop = expect(agent, "crash_loop", "not_ready", among_others=True)
        assert (loop.role, loop.instances) == ("shop", {"alpha": ["shop/web-a.0"]})
        wait_until(lambda: "web" in agent.get("/v1/roles")["shop"]["crash_loops"])
        run = {"role": "shop", "action": "run", "command": "job"}
        assert agent.send_action(run)["ok"]
        assert "exit status 3" in expect(agent, "job_failed", among_others=True).message
        (image / "data/fixed").touch()
        expect(agent, "job_failed")
        assert agent.send_action(run)["ok"]
        expect(agent)
