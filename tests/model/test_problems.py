"""Each kind of problem, from a healthy snapshot with one thing changed."""

import re
import shlex
from pathlib import Path

import msgspec
import pytest

from manor.cli.verwalter_ctl import command as ctl
from manor.model.health.instance_history import observe
from manor.model.health.problems import find_problems
from manor.model.health.snapshot import HealthSnapshot
from manor.model.health.usage import Usage
from manor.model.health.volume_checks import find_written_copies
from manor.model.responses import CertificateInfo, Kind, Status
from manor.model.schedule_parts import Schedule
from manor.model.views.listings import describe_nodes, describe_roles, list_instances
from manor.model.volumes.policy.placement import why_unavailable
from manor.model.volumes.transitions import create
from tests.verwalter.scheduler.inputs import members_of

NOW, MINUTE = 1_800_000_000_000, 60_000
OLD = NOW - 1500 * MINUTE
RESTORE = "manor backup restore site --lost"


class World:
    """Nodes n1, n2, ... with one ready instance of `site` each, as the leader n1 sees them."""

    def __init__(self, count=3):
        self.now, self.history, self.problems = NOW, {}, []
        self.routes = []
        self.certificate = {"domain": "shop.test", "role": "site", "not_before": OLD, "not_after": 2 * NOW}
        self.status = {"hostname": "n1", "leader": {"hostname": "n1"}}
        self.site = {"sandbox": "site", "version": "v2", "versions": ["v3", "v2"]}
        self.state, self.offsets, self.usage = {}, {}, Usage(at=NOW)
        self.web = {f"n{n}": {"state": "ready", "since": OLD} for n in range(1, count + 1)}
        self.reports = {
            host: {"id": host, "hostname": host, "at": NOW, "version": "1.0", "instances": {"site/web-a.0": web}}
            for host, web in self.web.items()
        }
        self.nodes = {host: {"id": host, "name": f"{host}.lan", "report": one} for host, one in self.reports.items()}

    def look(self, after_s=0):
        self.now += 1000 * after_s
        placed = {host: {"roles": {"site": {"daemons": {"web-a": {"daemon": "web"}}}}} for host in self.nodes}
        schedule = {"roles": {"site": self.site}, "nodes": placed, "state": self.state}
        schedule["network"] = {"ingress": self.routes}
        nodes = describe_nodes(members_of(self.nodes), Schedule(schedule), ["sandboxes"])  # as the monitor does
        instances = list_instances(Schedule(schedule), nodes)
        self.history = observe(self.history, instances, self.now, self.now)
        self.roles = describe_roles(Schedule(schedule), nodes, instances)
        snapshot = HealthSnapshot(
            now=self.now, status=msgspec.convert(self.status, Status), nodes=nodes, schedule=Schedule(schedule),
            from_leader=self.status["leader"] == {"hostname": "n1"}, roles=self.roles, instances=instances,
            history=self.history, usage=self.usage, clock_offsets_ms=self.offsets,
            certificates=[CertificateInfo(**self.certificate)],
            written_copies=find_written_copies(members_of(self.nodes)),
        )  # fmt: skip
        self.problems = find_problems(snapshot, self.problems)
        return [one.kind for one in self.problems]

    def measure(self, query, value, **labels):
        self.usage.add(query, [({"instance": "n2.lan", **labels}, value)], [])

    def update(self, times, **shown):
        self.site["update"] = {"from": "v2", "to": "v3", **shown}
        stored = {"id": "v3", "source": "a", "target": "b", "started_ts": 0}
        self.state["site"] = {"update": stored | {"backward": shown.get("direction") == "backward"} | times}

    def serve(self, *periods, **outcomes):
        web = {"role": "site", "daemon": "web"}
        for period in periods or ("earlier", "latest"):
            samples = [(web | {"outcome": outcome}, count) for outcome, count in outcomes.items()]
            self.usage.add(f"{period}_requests", samples, [])

    def judge(self):
        verdict = {"version": "v2", "compared_with": "v1", "outcome": "worse", "since": OLD, "reason": "web failed"}
        self.state["site"] = {"watch": {"verdict": verdict | {"fallback": "v1", "kept_because": "it ran migrate"}}}

    def lose_packets(self):
        """n3 is too old to count as a peer."""
        self.reports["n1"]["network"] = {"peer_faults": [{"peer": "n3", "text": "lost"}]}
        self.reports["n2"]["network"] = {"peer_faults": [{"peer": "n1", "text": "lost"}]}

    def hold(self, host, since):
        self.reports[host]["instances"]["site/db.0"] = {"state": "waiting", "since": since, "awaits_schedule": True}

    def close_port(self):
        closed = {"port": "80/tcp", "cause": "a rule", "remedy": "open it"}
        self.reports["n1"]["network"] = {"closed_ports": [closed | {"is_deliberate": True}]}
        self.reports["n2"]["network"] = {"closed_ports": [closed]}

    def miss_backup(self):
        """n2 has the volume, and says nothing about it."""
        self.state["_cluster"] = {
            "volumes": {"site/data": {"host": "n2", "ts": 1, "exists": True, "off_site": {"ts": 2}}}
        }
        self.reports["n1"]["backups"] = {"expected_since": 3}
        self.reports["n2"]["backups"] = {}

    def replicate(self, pool=(), held=(), obstacle=""):
        """n2 has the volume."""
        replication = {"image": "one", "size": 1, "stage": 30, "obstacle": obstacle}
        self.state["_cluster"] = {"volumes": {"site/data": {"host": "n2", "ts": 1, "replication": replication}}}
        for report in self.reports.values():
            report["storage"] = {"servers": list(self.reports), "pool": {"is_clean": True} | dict(pool)}
        self.reports["n2"]["storage"]["held"] = {
            "one": {"generation": 1, "is_usable": True, "is_done": True} | dict(held)
        }

    def write_to_copy(self, live):
        self.state["_cluster"] = {"volumes": {"site/data": {"host": live, "ts": 1, "exists": True}}}
        self.reports["n2"]["sandboxes"] = {"site": {"volumes": ["data"], "written_copies": ["data"]}}

    def run_job(self, host, at, exit):
        run = {"status": "failed" if exit else "done", "exit": exit, "last_line": "no db", "started": at, "ended": at}
        self.reports[host].setdefault("jobs", {})[f"site.clean.up.{at // 1000}.{host}"] = run


FAILED_RENDER = {"site": {"ok": False, "deployment": "x", "at": NOW, "error": "bad\ntemplate"}}
IN_MEMORY = {"bytes": 0, "disk": "/var", "is_in_memory": True}
LAYERS = {"site/web-a.0": IN_MEMORY, "site/stopped-a.0": IN_MEMORY}
CASES = [  # "kind severity role node", part of the message, cause
    ("no_leader critical - -", "has no leader", lambda w: w.status.update(leader=None)),
    ("minority critical - -", "reaches 1 of 3", lambda w: w.status.update(partition={"total": 3, "majority": False})),
    ("node_dead critical - n2", "n2 is dead", lambda w: w.nodes["n2"].update(state="dead")),
    ("backup_late warning - n2", "the backup of site/data on n2 is late", World.miss_backup),
    ("release_worse critical site -", "v2 is worse than v1: when the two were compared, web failed", World.judge),
    ("requests_failing critical site -", "web fails 50% of", lambda w: w.serve(ok=20, error=10, repeated=10)),
    ("requests_failing critical site -", "web hangs", lambda w: w.serve("latest", hung=1, abandoned=20)),
    ("requests_failing critical site -", "web hangs", lambda w: w.serve("latest", stalled=1)),
    ("requests_failing warning site -", "web fails 50% of", lambda w: w.serve(ok=20, error=1, repeated=19)),
    ("node_silent warning - n2", "n2 does not respond", lambda w: w.nodes["n2"].update(state="suspect")),
    ("node_unmanaged warning - n2", "n2 is up, but", lambda w: w.nodes["n2"].update(state="unmanaged")),
    ("node_forgotten warning - n4", "n4 was removed", lambda w: w.status.update(forgotten_nodes=["n4"])),
    ("awaiting_schedule critical - n2", "n2 has booted", lambda w: w.hold("n2", OLD)),
    ("verwalter_error critical - n2", "n2: EIO", lambda w: w.reports["n2"].update(errors={"disk": "EIO"})),
    ("stale_copy_written critical - n2", "site/data was written to on n2", lambda w: w.write_to_copy(live="n1")),
    ("role_frozen critical site -", "scheduled: bad cron", lambda w: w.site.update(info={"error": "bad cron"})),
    ("release_unusable warning site -", "v4 cannot be used: why", lambda w: w.site.update(bad_versions={"v4": "why"})),
    ("daemon_missing critical site -", "`wbe` is not in", lambda w: w.site.update(missing_daemons={"wbe": "only web"})),
    ("render_failed critical site n2", "n2: bad template", lambda w: w.reports["n2"].update(roles=FAILED_RENDER)),
    ("unplaceable warning site -", "2 instances of web cannot be placed: no GPU",
     lambda w: w.site.update(unplaced={"web": 2}, unplaced_reasons={"web": "no GPU"})),
    ("unplaceable critical site -", "1 instance of db cannot", lambda w: w.site.update(unplaced={"db": 1})),
    ("crash_loop critical site n2", "(7 restarts): exit 1",
     lambda w: w.web["n2"].update(restarts=7, since=NOW, error="exit 1")),
    ("not_ready warning site n2", "2 of 3 instances of web ready", lambda w: w.web["n2"].update(state="broken")),
    ("not_ready critical site -", "0 of 3", lambda w: [one.update(instances={}) for one in w.reports.values()]),
    ("update_rolled_back warning site -", "v3 was rolled back: 4 failures",
     lambda w: w.site.update(failed_versions={"v3": {"reason": "4 failures"}})),
    ("update_stuck critical site -", "will not roll back by itself", lambda w: w.update({}, overdue="web")),
    ("update_stuck warning site -", "waits for the image", lambda w: w.update({"goal_ts": OLD}, waits_for="the image")),
    ("update_stuck warning site -", "paused: 4 failures", lambda w: w.update({}, paused=True, reason="4 failures")),
    ("job_failed warning site n2", "clean.up failed with exit status 3 on n2", lambda w: w.run_job("n2", NOW, 3)),
    ("job_failed warning site n2", "clean skips its runs: n2 went down",
     lambda w: w.site.update(jobs={"clean": {"waits_for_node": "n2"}})),
    ("job_failed warning site -", "clean cannot run: why",
     lambda w: w.site.update(jobs={"clean": {"unplaced_reason": "why"}})),
    ("certificate_failed warning site -", "certificate: CAA", lambda w: w.certificate.update(due_since=1, error="CAA")),
    ("certificate_expiring warning site -", "expires on", lambda w: w.certificate.update(not_after=NOW + MINUTE)),
    ("certificate_expiring critical site -", "expired on 2027-01-15", lambda w: w.certificate.update(not_after=NOW)),
    ("disk_full critical - n2", "99% of /var used", lambda w: w.measure("disk", 0.99, mountpoint="/var")),
    ("disk_full warning - n2", "inodes", lambda w: w.measure("inodes", 0.92)),
    ("layer_in_memory warning - n2", "site/web.0 keeps", lambda w: w.reports["n2"].update(layers=LAYERS)),
    ("memory_low warning - n2", "93% used", lambda w: w.measure("memory", 0.93)),
    ("cpu_high warning - n2", "99% used", lambda w: w.measure("cpu", 0.99)),
    ("clock_skew warning - n2", "n2 is 12 seconds off", lambda w: w.offsets.update(n2=-12_000)),
    ("clock_skew warning - n1", "n1 is 12 seconds off", lambda w: w.offsets.update(n2=12_000, n3=12_000)),
    ("clock_skew critical - n2", "an hour off", lambda w: w.measure("clock", NOW / 1000 + 3600)),
    ("node_drained warning - n2", "over a day",
     lambda w: w.state.update(_cluster={"modes": {"n2": {"mode": "drain", "ts": OLD}}})),
    ("network_broken critical - n2", "fails on n2: lost", lambda w: w.lose_packets()),
    ("network_broken critical - n2", "fails on n2: a firewall",
     lambda w: w.reports["n2"].update(network={"forwarding_error": "a firewall"})),
    ("port_closed warning - n2", "80/tcp is closed on n2: a rule", lambda w: w.close_port()),
    ("storage_unavailable critical - -", "unavailable: no quorum", lambda w: w.replicate({"error": "no quorum"})),
    ("storage_unavailable warning - n2", "site/data is being attached on n2: EIO",
     lambda w: w.replicate(held={"is_usable": False, "error": "EIO"})),
    ("storage_degraded critical - n3", "Ceph is down on n3", lambda w: w.replicate({"down": ["n3"]})),
    ("storage_degraded warning - -", "incomplete", lambda w: w.replicate({"is_clean": False})),
    ("storage_full critical - -", "the pool", lambda w: w.replicate({"is_nearly_full": True})),
    ("storage_full warning - n2", "at least 85% full", lambda w: w.replicate(held={"used_percent": 85})),
    ("no_failover warning - n2", "cannot fail over: no room", lambda w: w.replicate(obstacle="no room")),
    ("no_failover warning - n3", "not enabled there", lambda w: (w.replicate(), w.reports["n3"].pop("storage"))),
    ("version_skew warning - n2", "1.0 on n1 and n3; 0.9 on n2", lambda w: w.reports["n2"].update(version="0.9")),
    ("data_missing warning - -", "n1, n2 and n3 have not", lambda w: [n.update(report=None) for n in w.nodes.values()]),
    ("data_missing warning - n2", "no metrics arrive from n2", lambda w: w.usage.missing.add("n2.lan")),
    ("data_missing warning - -", "cannot query the leader",
     lambda w: (w.status.update(leader={"hostname": "n2"}), w.nodes["n3"].update(state="unmanaged", report=None))),
]  # fmt: skip


@pytest.mark.parametrize(("expected", "message", "cause"), CASES, ids=[case[0] for case in CASES])
def test_a_cause_gives_exactly_its_problem(expected, message, cause):
    world = World()
    cause(world)
    world.look()
    (problem,) = world.problems
    assert f"{problem.kind} {problem.severity} {problem.role or '-'} {problem.node or '-'}" == expected
    assert message in problem.message
    program, *words = shlex.split(problem.command or "none")
    assert "cantal" not in f"{problem.message} {problem.remedy} {program}"
    if program == "verwalter-ctl":
        ctl._parser(names=True).parse_args([*words, "--cluster", "shop"])  # exits if the suggestion is invalid


@pytest.mark.parametrize(
    ("held", "is_advised"),
    [({}, False), ({"damage": 2}, True), ({"damage": 99}, True)],
    ids=["locked", "fsck", "newer"],
)
def test_abandoning_a_volume_is_advised_only_for_observed_damage(held, is_advised):
    world = World()
    world.replicate(held={"is_usable": False, "error": "failed"} | held)
    world.look()
    (problem,) = world.problems
    assert ("storage abandon" in problem.remedy) == is_advised


def test_a_full_disk_names_the_largest_writable_layers_on_it():
    world = World()
    world.measure("disk", 0.95, mountpoint="/var")
    world.reports["n2"]["layers"] = {
        "shop/web-b.1": {"bytes": 300 * 2**20, "disk": "/var"},
        "shop/stopped-a.0": {"bytes": 5 * 2**30, "disk": "/var"},
        "shop/empty-a.0": {"bytes": 2**20, "disk": "/var"},
        "blog/web-a.0": {"bytes": 9 * 2**30, "disk": "/srv"},
    }
    world.look()
    (problem,) = world.problems
    assert problem.message.endswith("outside volumes, shop/stopped.0 has 5.0 GiB, shop/web.1 has 300.0 MiB")
    assert "`manor scale stopped=0 -p shop`" in problem.remedy


def test_a_booting_node_is_a_problem_at_once_only_without_a_leader():
    world = World()
    world.hold("n1", NOW)
    assert world.look() == []
    world.status["leader"] = None
    assert world.look() == ["no_leader", "awaiting_schedule"]
    assert world.problems[1].command == "manor node start-services n1"


def test_requests_must_keep_failing_outside_maintenance():
    world = World()
    world.serve("latest", error=100)
    assert world.look() == []
    world.serve("earlier", error=100)
    assert world.look() == ["requests_failing"]
    world.serve("latest", ok=100, error=1)
    assert world.look() == []
    world.serve(error=100)
    world.site["maintenance_services"] = ["web"]
    assert world.look() == []


def test_the_failures_of_an_outage_are_not_blamed_on_the_instances_that_end_it():
    world = World()
    world.serve(error=100)
    for instance in world.web.values():
        instance["since"] = NOW - 2000
    assert world.look() == []
    assert world.look(after_s=30) == ["requests_failing"]


def test_a_quiet_site_that_fails_every_request_is_a_problem():
    world = World()
    for period, errors in ("latest", 0), ("earlier", 6), ("sparse", 18):
        world.serve(period, error=errors)
    assert world.look() == ["requests_failing"]
    world.serve("sparse", error=18, ok=1)
    assert world.look() == []


def test_a_worse_release_is_a_problem_until_it_is_rolled_back():
    world = World()
    world.judge()
    world.look()
    assert world.problems[0].command == "manor rollback -p site v1"
    world.site["version"] = "v1"
    assert world.look() == []


@pytest.mark.parametrize(
    ("outcome", "refused", "version", "is_problem"),
    [
        ("watching", 20, "v2", True),
        ("inconclusive", 100, "v2", True),
        ("inconclusive", 80, "v2", False),
        ("inconclusive", 100, "v1", False),
    ],
)
def test_a_release_that_refuses_everybody_is_a_problem_while_it_does(outcome, refused, version, is_problem):
    world = World()
    world.judge()
    world.state["site"]["watch"]["verdict"].update(outcome=outcome, refuses=True, service="web")
    world.site["version"] = version
    world.serve("sparse", ok=100)
    world.usage.add("sparse_refusals", [({"role": "site", "daemon": "web"}, refused)], [])
    assert world.look() == ["requests_failing"] * is_problem


def test_a_daemon_that_waits_for_a_volume_gets_advice_on_the_volume():
    world = World()
    wait = {"cause": "node_dead", "volume": "site/data", "node": "n2", "stale": ["n3"]}
    world.site.update(unplaced={"db": 1}, volume_waits={"db": wait})
    world.state["_cluster"] = {"volumes": {"site/data": {"host": "n2", "ts": 1, "off_site": {"ts": 1}}}}
    world.look()
    (problem,) = world.problems
    assert problem.remedy.startswith("Start n2.") and "`manor volumes promote site/data n3`" in problem.remedy
    assert problem.command == "manor backup restore site --lost"


@pytest.mark.parametrize(
    ("backups", "missing", "command"),
    [
        ({}, "`data`, `uploads`", "manor volumes"),
        ({"backups": [{"ts": 1, "file": "1.tar", "hosts": ["n2"]}]}, "`data`, `uploads`", "manor volumes"),
        ({"backups": [{"ts": 1, "file": "1.tar", "hosts": ["n2", "n3"]}]}, "`uploads`", RESTORE),
        ({"off_site": {"ts": 1}}, "`uploads`", RESTORE),
        ({"saved": {"ts": 1, "place": "laptop:data.tar", "size": 1}}, "`uploads`", "manor volumes"),
    ],
)
def test_services_on_one_dead_node_are_one_problem_that_knows_their_backups(backups, missing, command):
    world = World()
    pin = {"host": "n2", "ts": 1, "exists": True}
    world.state["_cluster"] = {"volumes": {"site/data": pin | backups, "site/uploads": pin, "other/data": pin}}
    volumes = {"db": "site/data", "nginx": "site/uploads", "worker": "site/uploads"}
    waits = {name: {"cause": "node_dead", "volume": volume, "node": "n2"} for name, volume in volumes.items()}
    world.site.update(unplaced=dict.fromkeys(waits, 1), volume_waits=waits)
    world.nodes["n2"].update(state="dead")
    assert world.look() == ["node_dead", "unplaceable"]
    problem = world.problems[1]
    assert problem.message == "site: db, nginx, worker cannot be placed: their volumes are on n2, which is dead"
    assert f"No backup of {missing} is known" in problem.remedy
    assert (problem.command, "restore" in problem.remedy) == (command, command == RESTORE)
    assert ("laptop:data.tar" in problem.remedy) == ("saved" in backups)


@pytest.mark.parametrize(
    ("pin", "obstacle", "message"),
    [
        (create("site/data", "n2", 1, 0), None, "db is waiting: volume `data` is being created"),
        (None, "no node fits", "1 instance of db cannot be placed: volume `data` has no node yet: no node fits"),
    ],
)
def test_a_volume_that_is_being_created_is_no_failure_to_place_its_service(pin, obstacle, message):
    world = World()
    wait = why_unavailable("site/data", pin, {}, obstacle)
    world.site.update(
        unplaced={"db": 1},
        unplaced_reasons={"db": f"volume `data` {wait.text}"},
        volume_waits={"db": {"cause": wait.cause, "volume": "site/data", "node": pin and pin.host}},
    )
    assert world.look() == ["unplaceable"]
    assert world.problems[0].message == f"site: {message}"


def test_the_command_for_a_dead_node_changes_nothing():
    world = World()
    world.nodes["n3"].update(state="dead")
    world.look()
    assert world.problems[0].command == "manor doctor"
    assert "`manor node forget n3`" in world.problems[0].remedy


def test_a_crash_loop_during_a_rollback_does_not_advise_another():
    world = World()
    world.web["n1"].update(crash_loop=True, restarts=9)
    world.site["failed_versions"] = {"v3": {"reason": "it keeps failing"}}
    world.update({}, direction="backward")
    world.look()
    (problem,) = (problem for problem in world.problems if problem.kind == "crash_loop")
    assert problem.remedy == "Read its last output."


def test_a_silent_storage_node_counts_as_down_before_ceph_says_so():
    world = World()
    world.replicate()
    assert world.look() == []
    world.nodes["n3"].update(state="suspect")
    assert world.look() == ["storage_degraded", "node_silent"]


def test_every_kind_is_tested_and_documented():
    page = (Path(__file__).parents[2] / "docs/reference/problems.md").read_text().partition("## Kinds")[2]
    assert {case[0].split()[0] for case in CASES} == set(Kind)
    assert re.findall(r"^\| `(\w+)`", page.partition("\n## ")[0], re.MULTILINE) == list(Kind)


@pytest.mark.parametrize(
    "change",
    [
        lambda w: w.web["n2"].update(restarts=50, error="long ago"),
        lambda w: w.write_to_copy(live="n2"),
        lambda w: w.web["n2"].update(state="starting", since=NOW - 5000),
        lambda w: (w.update({"goal_ts": NOW}), w.web["n2"].update(state="starting", since=NOW - 2 * MINUTE)),
        lambda w: w.update({"goal_ts": OLD, "hold_ts": OLD}),
        lambda w: w.update({"goal_ts": OLD}, paused=True),
        lambda w: w.site.update(failed_versions={"v3": {"manual": True}, "v1": {"reason": "superseded"}}),
        lambda w: w.site.update(versions=7, update="soon", unplaced=[1], info=None, version=3),
        lambda w: w.state.update(_cluster={"modes": {"n2": {"mode": "drain", "ts": NOW - 60 * MINUTE}}}),
        lambda w: (w.measure("disk", float("nan")), w.measure("cpu", 0.89), w.measure("clock", NOW / 1000 - 40)),
        lambda w: w.run_job("n2", OLD, 1),
    ],
)
def test_normal_operation_is_no_problem(change):
    world = World()
    change(world)
    assert world.look() == []


def test_thirty_dead_nodes_are_one_problem_that_keeps_its_start():
    world = World(100)
    for number in range(70, 100):
        world.nodes[f"n{number}"]["state"] = "dead"
        world.reports[f"n{number}"].update(errors={"disk": "stale"}, roles=FAILED_RENDER)
        assert world.look(1) == ["node_dead"]
    (dead,) = world.problems
    assert (dead.message, dead.since, len(dead.nodes)) == ("30 nodes (n70, n71, n72, ...) are dead", NOW + 1000, 30)
    assert (world.roles["site"].ready, world.roles["site"].wanted) == (70, 100)


@pytest.mark.parametrize("period_s", [2, 30, 200])
def test_a_crash_loop_lasts_between_crashes_and_then_clears(period_s):
    world = World()
    world.look()
    for restarts in range(1, 7):
        world.web["n2"].update(restarts=restarts, since=world.now)
        assert world.look() == world.look(period_s) == (["crash_loop"] if restarts >= 3 else [])
    assert world.problems[0].instances == {"n2": ["site/web-a.0"]}
    assert world.look(period_s + 20) == []


def test_an_instance_that_never_starts_is_noticed_while_the_schedule_keeps_changing():
    world = World()
    world.reports["n2"]["instances"] = {}
    assert [world.look(20) for _ in range(3)] == [[], [], ["not_ready"]]


def test_a_scheduled_job_is_failed_until_a_later_run_succeeds():
    world = World()
    world.site["jobs"] = {"clean.up": {"schedule": "@weekly", "next_at": NOW + MINUTE}}
    for host, exit in (("n1", 0), ("n2", 1), ("n3", 0)):
        world.run_job(host, OLD, exit)
    assert world.look() == ["job_failed"]
    world.run_job("n1", NOW, 0)
    assert world.look() == []


def test_a_rollback_is_reported_until_a_later_update_however_versions_sort():
    world = World()
    world.site.update(versions=["f00d", "beef"], version="f00d", failed_versions={"beef": {"reason": "4 failures"}})
    world.state["site"] = {"version_ts": OLD, "failed": {"beef": {"ts": NOW - MINUTE, "reason": ""}}}
    world.look()
    assert [(one.kind, one.subject, one.since) for one in world.problems] == [
        ("update_rolled_back", "beef", NOW - MINUTE)
    ]
    world.state["site"]["version_ts"] = NOW
    assert world.look() == []


@pytest.mark.parametrize(("served_by", "domains"), [("web", ["a.test"]), ("proxy", ["a.test", "b.test"])])
def test_a_problem_names_the_domains_of_its_service_or_else_of_its_project(served_by, domains):
    world = World(1)
    services = {"a.test": f"site/{served_by}", "b.test": "site/admin", "c.test": "blog/web"}
    world.routes = [{"domain": domain, "service": service, "target": 80} for domain, service in services.items()]
    world.web["n1"]["state"] = "failing"
    assert world.look() == ["not_ready"]
    assert world.problems[0].domains == domains


def test_a_dismissal_ends_a_rollback_and_its_failed_migration_but_not_the_next():
    world = World()
    world.site.update(failed_versions={"v3": {"reason": "clean.up failed"}})
    world.run_job("n1", NOW - MINUTE, 1)
    world.state["site"] = {
        "version_ts": OLD,
        "failed": {"v3": {"ts": NOW - MINUTE, "reason": ""}},
        "dismissed_ts": NOW - 2 * MINUTE,
    }
    assert world.look() == ["update_rolled_back", "job_failed"]
    world.state["site"]["dismissed_ts"] = NOW
    assert world.look() == []


def test_a_failed_job_is_no_problem_once_it_is_removed():
    world = World()
    world.state["site"] = {"version": "v1", "version_ts": 1, "slots": {}}
    world.site["jobs"] = {"clean.up": {"schedule": None}}
    world.run_job("n1", NOW, 1)
    assert world.look() == ["job_failed"]
    del world.site["jobs"]
    assert world.look() == []


def test_the_advice_for_failing_requests_names_the_changed_service_and_knows_of_a_rollback():
    world = World()
    world.site["info"] = {"project": {"name": "site", "kind": "compose"}}
    world.serve(error=100)
    world.judge()
    world.state["site"]["watch"] |= {"baseline": {"since_ts": 0, "until_ts": 0}, "fallback": {"version": "v1"}}
    world.state["site"]["watch"]["changed_behind"] = {"web": ["api"]}

    def problem():
        kinds = world.look()
        return world.problems[kinds.index("requests_failing")]

    assert problem().command == "manor logs -p site api web"
    assert problem().remedy.startswith("Read the output of api, ")
    world.site |= {"version": "v1", "failed_versions": {"v2": {"manual": True}}}
    assert problem().remedy.startswith("v2 was rolled back. If the errors continue")


@pytest.mark.parametrize(
    ("state", "remedy"), [("unmanaged", "On n2, run `systemctl start"), ("alive", "Add or activate")]
)
def test_a_service_that_waits_for_its_volumes_node_does_not_ask_for_another(state, remedy):
    world = World()
    world.site |= {"unplaced": {"db": 1}, "volumes": {"data": "n2"}}
    world.nodes["n2"]["state"] = state
    world.look()
    (problem,) = [one for one in world.problems if one.kind == Kind.UNPLACEABLE]
    assert problem.remedy.startswith(remedy)


def test_of_the_only_two_clocks_that_run_either_may_be_wrong():
    world = World()
    world.nodes["n3"]["state"] = "dead"
    world.offsets.update(n2=7_200_000)
    assert world.look()[0] == "clock_skew"
    assert world.problems[0].message.startswith("the clock of n2 is 2 hours off, or that of n1 is")


@pytest.mark.parametrize("target", [None, "v1"])
@pytest.mark.parametrize("cause", [lambda w: w.web["n1"].update(crash_loop=True), lambda w: w.serve(error=20)])
def test_a_rollback_is_advised_only_if_it_has_a_target(target, cause):
    world = World(1)
    world.site["rollback_to"] = target
    cause(world)
    assert world.look()
    assert any("roll back" in problem.remedy for problem in world.problems) == (target is not None)


def test_a_single_server_is_not_told_of_elections():
    world = World(1)
    world.status["leader"] = None
    assert world.look() == ["no_leader"]
    assert world.problems[0].message.startswith("manor on n1 is not ready")
