"""Each invariant catches a planted defect. Each saved scenario holds the invariants before its defect is planted."""

import os
import signal

import pytest

from tests.sequences import bystander, defects, plan
from tests.sequences.model import Invariant, Step, Violation
from tests.sequences.plan import SCENARIOS, play, read_steps
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.chaos, pytest.mark.timeout(1200)]


def play_scenario(run, name):
    for step in read_steps(SCENARIOS / f"{name}.yaml"):
        assert plan.is_possible(run, step), step
        play(run, step)


class Findings(dict):
    def __missing__(self, invariant):
        pytest.fail(f"{invariant.name} held; the defect violated {self}")


def violated_by(run, defect, step, **options):
    if isinstance(defect, defects.NodeDefect):
        defects.plant_on_nodes(run.bed, run.model.up, defect)
        run.settle()
    else:
        run.bed.defect = defect
    with pytest.raises(Violation) as raised:
        play(run, step, **options)
    run.bed.defect = None
    return Findings(raised.value.findings)


def test_defects_of_access_and_restarts(run):
    model = run.model
    play(run, Step("create", "ann", "node2"))
    os.kill(next(iter(run.sessions.values())).pid, signal.SIGHUP)
    found = wait_until(
        lambda: dict(bystander.disturbances(run)), "the signal's effect", within_s=60, tolerate=NODE_ERRORS
    )
    assert "got SIGHUP" in found[Invariant.UNDISTURBED]

    found = violated_by(run, defects.login_restarts_the_containers, Step("login", "ann", "node1"))
    assert "was stopped" in found[Invariant.RESTARTS]

    found = violated_by(run, defects.rotate_keeps_the_key, Step("rotate", "ann"))
    assert "still has the old key" in found[Invariant.RESULTS]
    model.retired_keys -= run.bed.cluster_keys("node1")

    play(run, Step("login", "bob", "node1"))
    revoke = Step("revoke", "ann", subject="bob@laptop")
    found = violated_by(run, defects.revoke_keeps_the_token, revoke, settle_within_s=0)
    assert "200 for the revoked token bob@laptop" in found[Invariant.CREDENTIALS]
    play(run, revoke)


def test_defects_of_volumes(run):
    """Each project is deleted once a defect has damaged it."""
    play(run, Step("create", "ann", "node2"))
    play(run, Step("deploy_new", "ann", subject="shop"))
    play(run, Step("stop", "ann", subject="shop"))
    start = Step("start", "ann", subject="shop")
    assert "does not respond" in violated_by(run, defects.start_neither_executes_nor_verifies, start)[Invariant.SERVING]
    play(run, start)
    run.discard("shop")

    play(run, Step("deploy_new", "ann", subject="notes"))  # a node would stop a database server that starts empty
    rename = Step("rename_directory", "ann", subject="notes")
    assert "rows, without" in violated_by(run, defects.deploy_replaces_a_volume_silently, rename)[Invariant.FRESHNESS]
    run.discard("notes")

    found = violated_by_move(run, defects.move_brings_back_a_deleted_file, "photos")
    assert "['draft-1'] again" in found[Invariant.DELETIONS]

    found = violated_by_move(run, defects.move_deletes_the_source_without_copying, "notes", is_stopped=True)
    assert "not on the disk of" in found[Invariant.DURABILITY]


def violated_by_move(run, defect, project, *, is_stopped=False):
    play(run, Step("deploy_new", "ann", subject=project))
    if is_stopped:  # so that no response shows the defect first
        play(run, Step("stop", "ann", subject=project))
    key = run.model.projects[project].key
    (target,) = run.model.up - {run.model.volumes[key].home}
    found = violated_by(run, defect, Step("move", "ann", target, key))
    run.discard(project)
    return found


def test_cut_off_node(run):
    play_scenario(run, "cut-off-node")
    step = Step("cut_off_and_promote", "ann", subject="notes")
    found = violated_by(run, defects.restore_does_not_fence_the_old_node, step)
    assert "acknowledged a write" in found[Invariant.FENCING]


def test_power_loss(run):
    play_scenario(run, "power-loss")
    step = Step("boot_without_leader", "ann", subject="shop")
    found = violated_by(run, defects.BOOT_WAITS_FOR_NO_SCHEDULE, step)
    assert "started ['shop/db'] without a leader" in found[Invariant.BOOT]


def test_dead_client(run):
    play_scenario(run, "dead-client")
    found = violated_by(run, defects.DEAD_CLIENTS_STAY_CONNECTED, Step("kill_client", "ann", subject="shop"))
    assert "keeps shop/data locked" in found[Invariant.DEAD_CLIENTS]


def test_wrapped_postgres(run):
    play_scenario(run, "wrapped-postgres")
    run.discard("wiki")  # so that the scheduler forgets what lithos has observed
    defects.plant_on_nodes(run.bed, run.model.up, defects.LITHOS_OBSERVES_NO_SERVER)
    run.settle()
    play(run, Step("deploy_new", "ann", subject="wiki"))
    found = violated_by(run, None, Step("start_first", "ann", subject="wiki"))
    assert "ran on one directory" in found[Invariant.ONE_SERVER]


def test_clone_without_env(run):
    play_scenario(run, "clone-without-env")
    found = violated_by(run, defects.deploy_misses_no_variable, Step("deploy_without_env", "ann", subject="notes"))
    assert "with 0 rows" in found[Invariant.FRESHNESS]


def test_restore_across_migration(run):
    play_scenario(run, "restore-across-migration")
    step = Step("load_across_migration", "ann", subject="notes")
    found = violated_by(run, defects.deploy_forgets_the_jobs_after_a_restore, step)
    assert "has not run `migrate`" in found[Invariant.MIGRATIONS]


def test_other_callers(run):
    play_scenario(run, "other-callers")
    found = violated_by(
        run, defects.LEADER_FINDS_NO_HAZARDS, Step("rollback_with_ctl", "ann", subject="shop", number=0)
    )
    assert "shop/files was served" in found[Invariant.FRESHNESS]
