"""Roles declared by releases: partial restarts, migrations after their dependencies, and pinned volumes."""

import pytest

from manor.model.schedule_parts import Schedule
from manor.model.views.compose import is_compose_project
from manor.model.volumes.operation import Phase
from manor.verwalter.scheduler.simulation import NewVersion
from tests.verwalter.scheduler.simulated_cluster import (
    after,
    answer_to,
    edit_input,
    images,
    role,
    running,
    settle,
    simulate,
    site,
)

DECLARATION = {
    "update": {"up-timeout": "20s"},
    "daemons": {"web": {"instances": 3}, "db": {"volumes": ["data"], "listen": [5432]}},
    "commands": {"migrate": {"before-deploy": True, "after": ["db"]}},
}


def deploy(play, version, declaration=DECLARATION, **daemons):
    daemons = {"web": "web.1", "db": "db.1"} | daemons
    play.runtime.setdefault("site", {})[version] = {
        "daemons": {name: {"image": image} for name, image in daemons.items() if image},
        "commands": {"migrate": {"image": daemons["web"]}},
        "role": declaration,
    }
    if version != "v1":
        return answer_to(play, role="site", action="start_update", version=version)
    return None


@pytest.fixture
def disks():
    """Host -> its named volumes."""
    return {"n1": set(), "n2": set(), "n3": set()}


@pytest.fixture
def play(disks):
    play = simulate("schema: 1\nroles: {}", "nodes: {n: {count: 3}}")
    play._versions["broken"] = NewVersion(role="site", name="", like="", broken=True)

    def report_volumes(document):
        assert len(database(play)) <= 1, "two databases on one volume"
        for host, _ in database(play):
            disks[host].add("data")
        for host, node in document["nodes"].items():
            for sandbox in node["report"]["sandboxes"].values():
                sandbox.update(volumes=sorted(disks[host]), free_gib=90 if host == "n2" else 10)

    edit_input(play, report_volumes)
    deploy(play, "v1")
    return play


def database(play):
    return {key: one for key, one in running(play).items() if "/db-" in key[1]}


def migrations(play):
    return sorted(at for machine in play.machines.values() for at in machine.jobs.values())


def test_a_first_deploy_starts_the_database_then_migrates_then_starts_the_rest(play):
    last = settle(play)
    (db,), (migrated,) = database(play).values(), migrations(play)
    assert db.ready_at < migrated < min(one.since for one in running(play).values() if one is not db)
    assert last.ready == {"site/db": 1, "site/web": 3}
    assert role(last)["volumes"] == {"data": "n2"}
    assert role(last)["services"] == {"db": {"listen": ["5432/tcp"], "aliases": []}}


@pytest.mark.slow
def test_no_restore_begins_while_a_failed_first_migration_is_retried(play):
    def fail_jobs(document):
        for node in document["nodes"].values():
            for job in node["report"]["jobs"].values():
                job.update(status="failed", exit=1)

    def restore():
        operation = {"reason": "a restore", "steps": [{"volume": "site/data", "target": "n2", "generation": 1}]}
        return str(answer_to(play, role="_cluster", action="start_volume_operation", id="0" * 16, operation=operation))

    edit_input(play, fail_jobs)
    after(play, 60)
    assert "run `manor down -p site`" in restore()
    answer_to(play, role="site", action="remove")
    assert "a restore has begun" in restore()


def test_no_restore_begins_while_the_migration_of_an_abandoned_release_runs(play):
    settle(play)
    forced = {"status": "running"}

    def prolong(document):
        for node in document["nodes"].values():
            for job in node["report"]["jobs"].values():
                job.update(forced)

    def restore():
        operation = {"reason": "a restore", "steps": [{"volume": "site/data", "target": "n2", "generation": 1}]}
        return str(answer_to(play, role="_cluster", action="start_volume_operation", id="0" * 16, operation=operation))

    edit_input(play, prolong)
    deploy(play, "v2", web="web.2")
    after(play, 1)
    assert answer_to(play, role="site", action="revert")["ok"]
    after(play, 1)
    assert "run `manor stop site/migrate`" in restore()
    forced.clear()
    after(play, 1)
    assert "a restore has begun" in restore()


def test_a_dependency_that_a_release_adds_starts_before_its_migration(play):
    deploy(play, "v1", {}, db=None)
    settle(play)
    deploy(play, "v2", web="web.2")
    settle(play)
    (db,), (migrated,) = database(play).values(), migrations(play)
    assert db.ready_at < migrated < min(one.since for one in running(play).values() if one is not db)


@pytest.mark.parametrize("strategy", ["rolling", "restart", "blue-green"])
def test_only_changed_daemons_restart(play, strategy):
    declaration = DECLARATION | {"update": {"strategy": strategy, "up-timeout": "20s", "keep-old": "5s"}}
    settle(play)
    before = database(play)
    for version, web in (("v2", "web.2"), ("v3", "broken"), ("v4", "web.4"), ("v5", "web.5")):
        deploy(play, version, declaration, web=web)
        settle(play)
        assert database(play) == before
    webs = {key: one for key, one in running(play).items() if key not in before}
    deploy(play, "v6", declaration, web="web.5", db="db.2")
    settle(play)
    assert images(play) == {"web.5", "db.2"} and all(running(play)[key] is one for key, one in webs.items())
    began = play.now
    play.act(role="site", action="restart")
    settle(play)
    assert all(one.since > began for one in running(play).values())


@pytest.mark.parametrize("once", [False, True])
def test_min_age_delays_every_batch_or_only_the_second(play, once):
    settle(play)
    play.runtime["site"]["v2"] = play.runtime["site"]["v1"] | {
        "daemons": {"web": {"image": "web.2", "min_age_once": once}, "db": {"image": "db.1"}}
    }
    answer_to(play, role="site", action="start_update", version="v2")
    settle(play)
    first, second, third = sorted(one.ready_at for key, one in running(play).items() if "/web-" in key[1])
    assert second - first > 3000 and (second - first) - (third - second) == pytest.approx(3000 * once, abs=500)


def update_ahead(play, web, update=None):
    """Start an update whose instances start ahead. Yields the old and new ones by host after each round."""
    declaration = {"update": {"min-age": "10s", "up-timeout": "60s"} | (update or {}), "daemons": {"web": web}}
    deploy(play, "v1", declaration, db=None)
    settle(play)
    daemon = {"image": "web.2", "min_age_once": True, "start_ahead": True}
    play.runtime["site"]["v2"] = play.runtime["site"]["v1"] | {"daemons": {"web": daemon}}
    answer_to(play, role="site", action="start_update", version="v2")
    for _ in play.rounds(5):
        instances = [(host, instance) for (host, _), instance in running(play).items()]
        yield [[pair for pair in instances if pair[1].image == image] for image in ("web.1", "web.2")]


@pytest.mark.parametrize(
    ("web", "update", "ahead"),
    [
        ({"instances": 3}, {}, 3),
        ({"instances": 6}, {"batch": 1}, 3),
        ({"instances": 3, "placement": {"require": ["host=n1"]}}, {}, 1),
        ({"instances": 3}, {"max-surge": 1}, 1),
    ],
)
def test_one_instance_for_each_node_starts_while_the_first_is_watched_and_none_stops(play, web, update, ahead):
    watched = []
    for old, new in update_ahead(play, web, update):
        assert sum(instance.ready_at > play.now for _, instance in new) <= 1, "they start in turn"
        if all(play.now < instance.ready_at + 10_000 for _, instance in new):
            assert len(old) == web["instances"]
            watched = [host for host, _ in new]
    assert len(watched) == len(set(watched)) == ahead
    assert (len(old), len(new)) == (0, web["instances"])


def test_instances_that_started_ahead_and_keep_crashing_replace_nothing(play):
    most = 0
    for old, new in update_ahead(play, {"instances": 3}):
        assert len(old) == 3
        most = max(most, len(new))
        for _, instance in new if len(new) == 3 else ():
            instance.ready_at = float("inf")
    assert most == 3 and images(play) == {"web.1"} and list(role(play.round())["failed_versions"]) == ["v2"]


def test_a_node_that_missed_an_upgrade_gets_nothing_that_it_cannot_read(play):
    formats = {"n1": 1, "n2": 1, "n3": 2}

    def report_formats(document):
        for host, node in document["nodes"].items():
            node["report"]["container_format"] = formats[host]

    edit_input(play, report_formats)
    declaration = {"daemons": {"web": {"instances": 3}}, "commands": {"migrate": {"before-deploy": True}}}
    settle(play)
    processes = {"daemons": {"web": {"image": "web.2"}}, "commands": {"migrate": {"image": "web.2"}}}
    play.runtime["site"]["v2"] = {**processes, "role": declaration, "container_format": 2}
    answer_to(play, role="site", action="start_update", version="v2")
    job_hosts = {host for _ in play.rounds(2) for host, machine in play.machines.items() if machine.jobs}
    assert settle(play).ready == {"site/web": 3}
    assert job_hosts == {host for host, _ in running(play)} == {"n3"}


@pytest.mark.parametrize(("instances", "ready"), [(3, 3), ({"per-node": 1}, 1)])
def test_instances_and_jobs_go_only_to_nodes_that_can_run_their_image(play, instances, ready):
    def report_architectures(document):
        for host, node in document["nodes"].items():
            node["report"]["machine"] = {"cpu_architecture": "arm64" if host == "n2" else "amd64"}

    edit_input(play, report_architectures)
    settle(play)
    earlier = {job for machine in play.machines.values() for job in machine.jobs}
    process = {"image": "web.2", "architecture": "arm64"}
    declaration = {"daemons": {"api": {"instances": instances}}, "commands": {"migrate": {"before-deploy": True}}}
    play.runtime["site"]["v2"] = {"daemons": {"api": process}, "commands": {"migrate": process}, "role": declaration}
    answer_to(play, role="site", action="start_update", version="v2")
    job_hosts = {host for _ in play.rounds(2) for host, node in play.machines.items() if set(node.jobs) - earlier}
    assert settle(play).ready == {"site/api": ready}
    assert job_hosts == {host for host, _ in running(play)} == {"n2"}


def test_a_rollback_restores_daemons_and_counts(play):
    settle(play)
    deploy(play, "v2", {"daemons": {"web": {"instances": 1}}}, db=None, cache="cache.1")
    assert settle(play).ready == {"site/cache": 1, "site/web": 1}
    play.act(role="site", action="rollback")
    assert settle(play).ready == {"site/db": 1, "site/web": 3}


def test_a_release_that_cannot_be_placed_evicts_nothing(play):
    settle(play)
    before = running(play)
    web = {"instances": 3, "placement": {"require": ["gpu"]}}
    deploy(play, "v2", DECLARATION | {"daemons": DECLARATION["daemons"] | {"web": web}})
    assert role(after(play, 0.2))["unplaced_reasons"] == {"web": "n1, n2, n3: require gpu"}
    assert role(settle(play))["version"] == "v1" and running(play) == before


@pytest.mark.parametrize(
    ("declaration", "error"),
    [
        ({"template": "balancer/v1"}, "may not set `template`"),
        ({"sandbox": None}, "may not set `sandbox`"),
        ({"with": ["other"]}, "may not set `with`"),
        ({"daemons": {"wbe": {}}}, "the release has no `wbe`"),
        ({"daemon": {}}, "`daemons`"),
        (None, "no `role:` mapping"),
    ],
)
def test_a_bad_declaration_makes_only_its_version_unusable(play, declaration, error):
    settle(play)
    assert error in deploy(play, "v2", declaration)["error"]
    assert role(settle(play))["version"] == "v1"


def test_roles_yaml_wins_and_the_setting_is_respected(play):
    assert play._run(play._input() | {"roles_from_releases": False}, False).schedule["roles"] == {}
    play._run = simulate(site(5))._run
    assert settle(play).ready == {"site/web": 5}


def test_a_leader_without_the_release_files_keeps_the_role(play):
    settle(play)
    before = running(play)
    edit_input(play, lambda document: document.update(runtime={}))
    after(play, 1)
    assert running(play) == before


def test_nothing_starts_on_a_new_volume_before_a_majority_knows_its_node(play):
    behind = {"n1", "n3"}
    edit_input(play, lambda document: [document["nodes"][host]["report"].update(schedule="old") for host in behind])
    after(play, 0.1)
    assert not database(play)
    behind.remove("n1")
    after(play, 0.1)
    assert database(play)


def test_a_daemon_waits_for_the_dead_node_of_its_volume(play, disks):
    settle(play)
    play.machines["n2"].off_since = play.now
    play.machines["n2"].instances.clear()
    assert role(after(play, 2))["unplaced_reasons"]["db"].startswith("volume `data` is on n2, which is dead")
    play.machines["n2"].off_since = None
    settle(play)
    play.act(role="_cluster", action="drain_node", node="n2")
    play.round()
    deploy(play, "v2", db="db.2")
    assert role(settle(play))["version"] == "v2"
    assert disks == {"n1": set(), "n2": {"data"}, "n3": set()}


def test_a_pin_follows_the_data_and_never_an_empty_disk(play, disks):
    disks["n3"].add("data")
    assert role(settle(play))["volumes"] == {"data": "n3"}
    play.machines["n3"].instances.clear()
    disks["n3"].clear()
    assert "was on n3 and is gone" in role(after(play, 1))["unplaced_reasons"]["db"]
    assert not any(disks.values())
    disks["n1"].add("data")
    assert role(settle(play))["volumes"] == {"data": "n1"}


@pytest.mark.parametrize("first", [True, False])
def test_daemons_first_start_after_their_dependencies(play, first):
    if not first:
        deploy(play, "v1", {}, db=None)
        settle(play)
    chain = {"api": {"after": ["pool"]}, "pool": {"after": ["db"]}, "db": {"volumes": ["data"]}}
    migrate = {"before-deploy": True, "after": ["api"]}
    deploy(play, "v1" if first else "v2", {"daemons": chain, "commands": {"migrate": migrate}}, api="api", pool="pool")
    settle(play)
    by_image = {one.image: one for one in running(play).values()}
    assert by_image["db.1"].ready_at < by_image["pool"].since and by_image["pool"].ready_at < by_image["api"].since
    assert by_image["api"].ready_at < migrations(play)[0]


def test_a_command_runs_on_the_node_of_its_volume(play):
    play.runtime["site"]["v1"]["commands"]["migrate"]["named_volumes"] = ["data"]
    settle(play)
    assert "volume `data` is on n2" in answer_to(play, role="site", action="run", command="migrate", node="n1")["error"]
    assert [host for host, machine in play.machines.items() if machine.jobs] == ["n2"]


def volume_action(play, action, id="mine", **fields):
    """Send the action twice, as a client does when the leader changes before it has responded."""
    document = {"role": "_cluster", "action": action, "volume": "site/data", "id": id, **fields}
    answer = answer_to(play, **document)
    if answer["ok"]:
        assert answer_to(play, **document) == answer
    return answer


def pin(play):
    return play.schedule["state"]["_cluster"]["volumes"]["site/data"]


def test_an_update_does_not_time_out_while_its_volume_is_locked(play):
    settle(play)
    assert volume_action(play, "lock_volume")["ok"]
    deploy(play, "v2", db="db.2")
    after(play, 1)
    assert volume_action(play, "unlock_volume")["ok"]
    assert role(settle(play))["version"] == "v2"


def test_a_volume_may_leave_a_dead_node_once_a_release_without_that_constraint_has_begun(play):
    tied = {"db": {"volumes": ["data"], "placement": {"require": ["host=n2"]}}}
    deploy(play, "v1", DECLARATION | {"daemons": DECLARATION["daemons"] | tied})
    settle(play)
    play.machines["n2"].off_since = play.now
    after(play, 1)
    assert "begin to deploy a release" in volume_action(play, "check_volume_move", node="n1")["error"]
    deploy(play, "v2")
    assert volume_action(play, "check_volume_move", node="n1")["ok"]


def test_a_lock_stops_the_users_until_its_lease_expires(play):
    settle(play)
    assert answer_to(play, role="_cluster", action="lock_volume", volume="site/data", id="mine")["ok"]
    assert not pin(play)["lock"].get("stopped")
    assert after(play, 1).ready == {"site/web": 3} and pin(play)["lock"]["stopped"]
    assert "is locked" in volume_action(play, "lock_volume", id="other")["error"]
    assert after(play, 1).ready["site/db"] == 1
    assert "has expired" in volume_action(play, "renew_volume_lock")["error"]
    assert "is used by site/db" in volume_action(play, "forget_volume")["error"]


def test_a_lock_stops_the_daemons_only_after_a_job_on_the_volume(play):
    play.runtime["site"]["v1"]["commands"]["migrate"]["named_volumes"] = ["data"]
    settle(play)
    forced = {"status": "running"}

    def prolong(document):
        for job in document["nodes"]["n2"]["report"]["jobs"].values():
            job.update(forced)

    edit_input(play, prolong)
    assert answer_to(play, role="site", action="run", command="migrate")["ok"]
    volume_action(play, "lock_volume")
    assert after(play, 0.5).ready["site/db"] == 1 and not pin(play)["lock"].get("stopped")
    assert "is locked" in answer_to(play, role="site", action="run", command="migrate")["error"]
    forced.clear()
    assert after(play, 0.5).ready == {"site/web": 3} and pin(play)["lock"]["stopped"]


@pytest.mark.parametrize(("needs", "is_last"), [(["db"], True), ([], False)])
def test_a_lock_stops_a_database_after_the_services_that_depend_on_it(play, needs, is_last):
    daemons = DECLARATION["daemons"] | {"web": {"volumes": ["data"], "after": needs}}
    deploy(play, "v1", DECLARATION | {"daemons": daemons})
    settle(play)
    seen = []
    edit_input(play, lambda _: seen.append({name.partition("-")[0] for _, name in running(play)}))
    volume_action(play, "lock_volume")
    after(play, 0.5)
    assert ({"site/db"} in seen) == is_last
    assert {"site/web"} not in seen
    assert pin(play)["lock"]["stopped"]


def test_a_job_on_a_dead_node_does_not_hold_up_the_restore_of_its_volume(play):
    play.runtime["site"]["v1"]["commands"]["migrate"]["named_volumes"] = ["data"]
    settle(play)

    def prolong(document):
        for job in (document["nodes"]["n2"].get("report") or {}).get("jobs", {}).values():
            job["status"] = "running"

    edit_input(play, prolong)
    assert answer_to(play, role="site", action="run", command="migrate")["ok"]
    after(play, 0.5)
    play.machines["n2"].off_since = play.now
    after(play, 1)
    assert volume_action(play, "lock_volume")["ok"]
    after(play, 0.5)
    assert play.schedule["state"]["site"]["runs"]
    assert pin(play)["lock"].get("stopped")


def test_a_failed_operation_is_forgotten_with_its_volume(play, disks):
    settle(play)
    move = {"reason": "a move", "steps": [{"volume": "site/data", "source": "n2", "target": "n1"}]}
    volume_action(play, "start_volume_operation", id="0" * 16, operation=move)
    answer_to(play, role="site", action="remove")
    after(play, 1)
    assert Schedule(play.schedule).operations["0" * 16].phase == Phase.FAILED
    assert volume_action(play, "forget_volume")["ok"]
    disks["n2"].clear()
    after(play, 0.5)
    assert Schedule(play.schedule).operations == {}


def test_a_dead_node_that_returns_does_not_take_a_restored_volume_back(play, disks):
    settle(play)
    play.machines["n2"].off_since = play.now
    play.machines["n2"].instances.clear()
    assert role(after(play, 1))["unplaced_reasons"]["db"].endswith("is on n2, which is dead")
    disks["n1"].add("data")
    volume_action(play, "unlock_volume", node="n1")
    play.machines["n2"].off_since = None
    assert role(after(play, 1))["volumes"] == {"data": "n1"} and [host for host, _ in database(play)] == ["n1"]


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("command", [[], ["dump"]])
def test_a_backup_is_written_then_copied_and_stops_the_daemon_only_without_a_command(play, command, fails):
    def fail_backups(document):
        for id, job in document["nodes"]["n2"]["report"]["jobs"].items():
            job["status"] = "failed" if fails and "backup" in id else job["status"]

    edit_input(play, fail_backups)
    deploy(play, "v1", DECLARATION | {"backups": {"data": {"schedule": "17 9 * * *", "command": command}}})
    settle(play)
    seen = {}
    for round in play.rounds(5):
        for host, (job,) in round.outcome.data["jobs"].items():
            seen[job["command"]] = host
            assert bool(database(play)) == bool(command or "source" in job["backup"])
    assert seen["backup-data"] == "n2" != seen.get("backup-copy-data") and round.ready["site/db"] == 1
    assert [one["hosts"] for one in pin(play).get("backups", [])] == (
        [] if fails else [["n2", seen["backup-copy-data"]]]
    )


def test_a_backup_without_a_schedule_only_publishes_its_commands(play):
    deploy(play, "v1", DECLARATION | {"backups": {"data": {"command": ["dump"], "restore": ["load"]}}})
    settle(play)
    *_, round = play.rounds(2)
    role = round.outcome.data["roles"]["site"]
    assert role["backup_commands"]["data"]["command"] == ["dump"]
    assert role["backup_restores"] == {"data": {"daemons": ["db"], "command": ["load"]}}
    assert "backup-data" not in role.get("jobs", {})


def test_one_daemon_restarts_without_migrations(play):
    settle(play)
    before = running(play)
    play.act(role="site", action="restart", daemon="web")
    settle(play)
    assert {key for key, one in running(play).items() if before.get(key) is one} == database(play).keys()
    assert len(migrations(play)) == 1


def test_a_removed_role_stays_stopped_and_a_new_release_finds_its_volume(play, disks):
    settle(play)
    assert answer_to(play, role="site", action="remove")["ok"]
    assert role(after(play, 2))["version"] is None and not running(play)
    deploy(play, "v2")
    assert settle(play).ready == {"site/db": 1, "site/web": 3}
    assert disks == {"n1": set(), "n2": {"data"}, "n3": set()}


def test_a_release_does_not_take_over_a_sandbox_that_an_administrator_runs(play):
    foreign = {"site/agent.0": {"state": "ready", "since": 0, "restarts": 0, "image": "agent.1"}}
    edit_input(play, lambda document: document["nodes"]["n1"]["report"]["instances"].update(foreign))
    assert "already runs site/agent.0 on n1" in role(after(play, 1))["info"]["error"]
    assert not any(node["roles"] for node in play.schedule["nodes"].values())


def test_a_per_node_daemon_does_not_unpin_the_volume_of_another(play, disks):
    agent = {"instances": {"per-node": 1}, "volumes": ["data"]}
    deploy(play, "v1", DECLARATION | {"daemons": DECLARATION["daemons"] | {"agent": agent}}, agent="agent.1")
    assert "volume `data` is on n2" in role(after(play, 1))["unplaced_reasons"]["agent"]
    play.machines["n2"].off_since = play.now
    play.machines["n2"].instances.clear()
    after(play, 2)
    assert disks == {"n1": set(), "n2": {"data"}, "n3": set()}


def test_a_move_does_not_end_on_the_stale_copy_of_a_third_node(play, disks):
    settle(play)
    disks["n3"].add("data")
    volume_action(play, "lock_volume")
    after(play, 0.5)
    disks["n2"].clear()  # the source is hidden, and the command is killed
    after(play, 5)
    assert pin(play)["host"] == "n2" and not database(play)


@pytest.mark.parametrize("instances", [1, {"per-node": 1}])
def test_the_fix_of_a_database_that_never_started_is_not_complete_while_the_old_one_stops(instances):
    play = simulate("schema: 1\nroles: {}", "nodes: {n: {count: 1}}")
    play._versions["broken"] = NewVersion(role="site", name="", like="", broken=True)
    declaration = {"daemons": {"db": {"volumes": ["data"], "instances": instances}}}
    play.runtime["site"] = {"v1": {"daemons": {"db": {"image": "broken"}}, "role": declaration}}
    after(play, 1)
    play.runtime["site"]["v2"] = {"daemons": {"db": {"image": "db.2"}}, "role": declaration}
    answer_to(play, role="site", action="start_update", version="v2")
    assert not database(play)
    assert play.schedule["roles"]["site"].get("waits_for") == "the old db to stop"
    assert settle(play).ready == {"site/db": 1}


def test_the_deployment_after_a_setup_release_is_a_first_one(play):
    first = play.runtime["site"]["v1"]
    first["setup_services"] = ["db"]
    first["role"] = {"daemons": DECLARATION["daemons"] | {"web": {"instances": 0}}}
    assert role(after(play, 1))["setup_only"]
    ((name, process),) = running(play).items()
    assert deploy(play, "v2", DECLARATION | {"commands": {"migrate": {"before-deploy": True}}}, web="broken")["ok"]
    last = role(after(play, 3))
    assert (last["version"], last["rollback_to"], last.get("setup_only")) == ("v2", None, None)
    assert running(play)[name] is process
    assert "made for `manor run`" in answer_to(play, role="site", action="start_update", version="v1")["error"]


@pytest.mark.parametrize(("section", "is_compose"), [({"name": "site", "kind": "compose"}, True), ("own", False)])
def test_a_release_says_that_it_is_a_compose_project(play, section, is_compose):
    play.runtime["site"]["v1"]["project"] = section
    part = role(settle(play))
    assert part["version"] == "v1"
    assert is_compose_project(Schedule({"roles": {"site": part}}), "site") == is_compose


def test_compress_applies_but_stays_out_of_the_declaration_that_older_clients_parse(play):
    route = {"domain": "shop.test", "port": "80"}
    deploy(play, "v1", {"daemons": {"web": {"routes": [route | {"compress": "true"}]}}}, db=None)
    last = settle(play)
    assert role(last)["services"]["web"]["routes"][0]["compress"] is True
    assert last.outcome.data["state"]["site"]["slots"]["a"]["declaration"] == {"daemons": {"web": {"routes": [route]}}}


def test_a_dismissal_follows_the_failure_and_keeps_its_record(play):
    settle(play)
    deploy(play, "v2", web="broken")
    after(play, 2)
    assert answer_to(play, role="site", action="dismiss")["ok"]
    state = settle(play).outcome.data["state"]["site"]
    assert state["dismissed_ts"] > state["failed"]["v2"]["ts"]
