"""A clock jumps and is corrected: real daemons name it meanwhile, and then work again without a restart."""

import asyncio
import contextlib
import time
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from manor.cantal.alerting.announcements import Announcement, AnnouncementLog
from manor.cli.nodes import status
from manor.cli.runner import Command
from manor.config.errors import ManorError
from manor.deploy.client.problems import fetch_problems
from manor.deploy.deployment.execute.upload import next_version
from manor.deploy.provision import clusters
from manor.http import agent_clock
from manor.http.client import Client, Refused
from manor.http.trust.keys import generate_key
from manor.model.health.instance_history import mark_crash_loops
from manor.model.reports import Instance
from manor.model.responses import RoleInfo
from manor.model.schedule import Envelope, hash_of
from manor.model.stored_backups import backup_name, corrected_times
from manor.verwalter.backup_files import expire_files
from manor.verwalter.election.peer_clocks import PeerClocks
from manor.verwalter.errors import Errors
from manor.verwalter.render.deployer import Deployer, Renderer
from manor.verwalter.render.logs import DeploymentLogs
from manor.verwalter.render.protocol import RenderResult
from manor.verwalter.storage import SCHEDULES_KEPT, Storage
from tests.verwalter.cluster import ALONE, Cluster
from tests.verwalter.render.test_applied_schedule import options_in
from tests.waiting import wait_until
from tests.wrong_clock import MONTH_S, build_library, set_clock
from tests.wrong_clock import step_clock as step_clock

MONTH_MS = 1000 * MONTH_S


@contextlib.contextmanager
def cluster_with_clocks(directory, *names, **options):
    build_library(directory / "clock.so", directory)
    (directory / "cluster.key").write_text(generate_key())
    (directory / "cluster.key").chmod(0o600)
    with contextlib.closing(Cluster(directory, names, **options)) as cluster, pytest.MonkeyPatch.context() as patch:
        for name in names:
            set_clock(directory, name, 0)
            patch.setenv("LD_PRELOAD", str(directory / "clock.so"))
            patch.setenv("WRONG_CLOCK_NAME", name)
            cluster.start(name)
        patch.undo()
        cluster.wait_leader()
        cluster.wait_stable()
        yield cluster
    agent_clock.forget()


def client(cluster, name):
    return Client(f"{cluster.address[name]}:{cluster.port}")


def problems(cluster, name):
    return [problem.message for problem in fetch_problems(client(cluster, name)).problems]


def scale(cluster, name, count):
    """Change the schedule through a node, and wait until every node has applied it and told the leader."""
    client(cluster, name).send_action({"role": "site", "action": "scale", "daemon": "web", "count": count})
    schedule = cluster.wait_stable()
    nodes = lambda: client(cluster, name).get("/v1/nodes").values()  # noqa: E731
    wait_until(lambda: all((node["report"] or {}).get("schedule") == schedule for node in nodes()), "all reports")
    return client(cluster, name).get("/v1/schedule")["data"]["state"]["site"]


def run_on(cluster, name, command, monkeypatch):
    monkeypatch.setattr(clusters.Cluster, "any_agent", lambda _: client(cluster, name))
    return command(["--cluster", "root@unused"])


def fail(context):
    context.agent.get("/v1/status")
    raise ManorError("the rollout has timed out")


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_three_nodes(tmp_path, monkeypatch, capsys):
    with cluster_with_clocks(tmp_path, "alpha", "beta", "gamma") as cluster:
        leader = cluster.wait_leader()
        follower = min(set(cluster.names) - {leader})
        first = scale(cluster, follower, 1)
        jumps = [(follower, MONTH_S), (follower, -MONTH_S), (leader, MONTH_S), (leader, -MONTH_S)]
        for count, (wrong, seconds_ahead) in enumerate(jumps, start=2):
            set_clock(tmp_path, wrong, seconds_ahead)
            cause = f"the clock of {wrong} is 30 days off, so nodes refuse each other's requests"
            for name in cluster.names:
                wait_until(lambda name=name, cause=cause: problems(cluster, name)[:1] == [cause], f"{name}: {cause}")
            with pytest.raises(Refused, match=f"the clocks of {follower} and {leader} differ by 30 days"):
                scale(cluster, follower, 9)
            assert run_on(cluster, follower, status.main, monkeypatch) == 1
            assert capsys.readouterr().out.startswith(f"! {cause}")
            assert run_on(cluster, leader, Command("deploy", "", fail), monkeypatch) == 1
            assert cause in capsys.readouterr().err

            # Schedules and reports still get through, so a node that boots now learns what to start.
            scale(cluster, leader, count + 4)

            set_clock(tmp_path, wrong, 0)
            wait_until(lambda: not any("clock" in text for name in cluster.names for text in problems(cluster, name)))
            state = scale(cluster, follower, count)
            assert state["version_ts"] == first["version_ts"]
            assert state["overrides"]["web"]["ts"] == pytest.approx(1000 * time.time(), abs=120_000)


@pytest.mark.slow
def test_a_lone_node_and_the_operators_computer(tmp_path, monkeypatch, capsys, step_clock):
    with cluster_with_clocks(tmp_path, "alpha", settings=ALONE) as cluster:
        agent = client(cluster, "alpha")
        agent.send_action({"role": "_cluster", "action": "maintenance_node", "node": "alpha", "until": "1h"})

        def maintenance_left_s():
            mode = agent.get("/v1/schedule")["data"]["state"]["_cluster"]["modes"]["alpha"]
            return mode.get("until_ts", 0) / 1000 - agent_clock.cluster_time()

        for node_s, computer_s, words in [(MONTH_S, 0, "ahead of"), (-MONTH_S, 0, "behind"), (0, MONTH_S, "behind")]:
            set_clock(tmp_path, "alpha", node_s)
            step_clock(computer_s)
            wait_until(lambda: 3000 < maintenance_left_s() < 3610, "the maintenance still ends in an hour")
            assert run_on(cluster, "alpha", status.main, monkeypatch) == 1
            assert f"! the cluster's clock is 30 days {words} this computer's" in capsys.readouterr().out
        step_clock(0)
        run_on(cluster, "alpha", status.main, monkeypatch)
        assert "clock" not in capsys.readouterr().out


def test_a_version_follows_one_that_a_wrong_clock_has_named():
    roles = {"shop": RoleInfo(version="v20270201.1", versions=["v20270201.1", "v20270101.3", "v99"])}
    assert next_version(roles, datetime(2027, 1, 2, tzinfo=UTC)) == "v20270201.2"


@pytest.mark.parametrize("ahead_ms", [MONTH_MS, -MONTH_MS])
def test_stored_backups_keep_the_order_of_their_making(tmp_path, ahead_ms):
    made = {}
    for number, shift_ms in enumerate([0, 0, ahead_ms, 0, 0]):
        at = 1_800_000_000_000 + 60_000 * number
        file = tmp_path / backup_name(at + shift_ms, shift_ms, "dump")
        made[file.name] = at
        file.touch()
        expire_files(file, keep=3)
        assert {path.name for path in tmp_path.iterdir()} == set(list(made)[-3:])
    assert corrected_times(made, 0, at) == made
    assert corrected_times(list(made)[:2], 0, at) == {}


def test_schedules_from_the_future_leave_the_history_first(tmp_path):
    storage, now = Storage(tmp_path, 1 << 20), int(1000 * time.time())
    storage.prepare()
    for at in [*range(now + MONTH_MS, now + MONTH_MS + SCHEDULES_KEPT), now - 2, now - 1]:
        storage.write_schedule(Envelope(hash=hash_of({"n": at}), timestamp=at, origin="a", epoch=1, data={"n": at}))
    assert [at for _, at in storage.kept()[:2]] == [now - 1, now - 2]


def test_a_jump_forward_deletes_no_audit_log(tmp_path, step_clock):
    log = tmp_path / "audit/today.jsonl"
    log.parent.mkdir()
    log.touch()
    step_clock(MONTH_S)
    DeploymentLogs(tmp_path).prune(86_400, 86_400)
    assert log.exists()


def test_a_crash_loop_from_the_future_ends_with_the_correction():
    def is_looping(history, restarts, since, now):
        reported = {"web": Instance(state="ready", since=since, restarts=restarts)}
        return mark_crash_loops(history, reported, now), reported["web"].crash_loop is True

    history, looping = is_looping({}, 3, 2 * MONTH_MS, 2 * MONTH_MS)
    assert looping
    assert not is_looping(history, 3, MONTH_MS, MONTH_MS + 60_000)[1]


def test_an_announcement_from_the_future_repeats_no_other():
    fields = dict.fromkeys(("kind", "severity", "role", "version", "message", "command"), "")
    listed = [Announcement(id=str(at), at=at, **fields) for at in (5, MONTH_MS)]
    assert AnnouncementLog(since=0).with_sent(listed[0]).with_sent(listed[1]).unsent(listed) == []


@pytest.mark.parametrize(
    ("ahead_ms", "age_s", "expected_ms"),
    [(MONTH_MS, 1, MONTH_MS), (-45_000, 1, -45_000), (900, 1, 0), (MONTH_MS, 9, 0)],
)
def test_only_a_recent_and_large_offset_corrects_the_clock(ahead_ms, age_s, expected_ms):
    clocks = PeerClocks()
    wall_ms = 2 * MONTH_MS
    clocks.hear(SimpleNamespace(sender="aa", clock_ms=wall_ms + ahead_ms, skew_ms=0), 100.0)
    assert clocks.correction_ms("aa", 100.0 + age_s, wall_ms + 1000 * age_s) == expected_ms
    assert clocks.correction_ms(None, 100.0, wall_ms) == 0


@pytest.mark.parametrize("leader_ahead_ms", [MONTH_MS, -MONTH_MS])
def test_a_job_gets_its_whole_timeout_on_a_node_with_another_clock(tmp_path, monkeypatch, leader_ahead_ms):
    async def run():
        orders = asyncio.Queue()

        async def perform(_renderer, order, _output):
            orders.put_nowait(order)
            return RenderResult(number=1)

        monkeypatch.setattr(Renderer, "perform", perform)
        deployer = Deployer(options_in(tmp_path), Storage(tmp_path), Errors(), lambda: None)
        deployer.leader_ahead_ms = lambda: leader_ahead_ms
        deadline_ms = int(1000 * time.time()) + leader_ahead_ms + 3_600_000
        job = {"id": "1", "sandbox": "shop", "command": "migrate", "deadline": deadline_ms}
        deployer.want(Envelope(hash="a", timestamp=1, origin="1", epoch=1, data={"jobs": {"alpha": [job]}}))
        running = asyncio.create_task(deployer.run())
        order = await asyncio.wait_for(orders.get(), 60)
        running.cancel()
        await asyncio.wait([running])
        return order.timeout_s

    assert asyncio.run(run()) == pytest.approx(3600, abs=120)
