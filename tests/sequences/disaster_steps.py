"""Lose the whole cluster, and recover each project from a clean clone. `plan.py` says when each step is possible."""

import shutil

from tests.sequences import backup_steps, node_steps, project_steps
from tests.sequences.backup_steps import listed_snapshots
from tests.sequences.engines import find_rows
from tests.sequences.model import ADMINISTRATORS, NODES, Invariant, Violation, Volume
from tests.sequences.run import SETTLE_WITHIN_S
from tests.waiting import NODE_ERRORS, wait_until


def lose_cluster(run, step):
    """Some writes after a backup, all nodes and computers are gone. A new cluster opens the repository."""
    bed, model = run.bed, run.model
    backup_steps.back_up_volumes(run, list(model.volumes))
    snapshots = listed_snapshots(run)
    volume_ids = {volume["id"] for volume in backup_steps.list_volumes(run)}
    own = [snapshot for snapshot in snapshots if snapshot["volume_id"] in volume_ids]
    cluster_id = max(own, key=lambda snapshot: snapshot["time"])["cluster"]
    for node in model.running:
        bed.kill(node)
    for node in NODES:
        bed.erase(node)
    for who in ADMINISTRATORS:
        shutil.rmtree(bed.directory / who, ignore_errors=True)
    run.may_stop |= set(NODES)
    run.model = model.after_disaster(cluster_id)
    node_steps.create(run, step)
    run.once("backup", "enable", *model.repository, *backup_steps.POLICY)


def restore_then_deploy(run, step):
    project = run.model.projects[step.subject]
    _restore(run, project)
    _deploy_clone(run, project)
    _check_recovery(run, project)


def deploy_then_restore(run, step):
    """Nothing is written in between, so a mounted directory may not be a volume yet."""
    project = run.model.projects[step.subject]
    _deploy_clone(run, project)
    _restore(run, project)
    _check_recovery(run, project)


def _deploy_clone(run, project):
    release = project_steps.clone(run, project)
    run.once(*project_steps.deploy_words(run, project, release), "--yes")
    project_steps.note_release(run, project, release)


def _restore(run, project):
    """The operator names the cluster only if the repository has backups of several others."""
    model = run.model
    words = ["backup", "restore", project.name, "--yes"]
    if model.has_second_cluster or len(model.lost_clusters) > 1:
        words += ["--from-cluster", model.lost_clusters[-1]]
    if "--at now" in run.once(*words, "--dry-run", statuses=(0, 1)).stdout:  # a volume was deleted and created again
        words += ["--at", "now"]
    run.once(*words)


def _check_recovery(run, project):
    """The service has the rows of the last backup. The project's unused volumes may have come back too."""
    bed, model = run.bed, run.model
    rows = find_rows(run.request_at_once(project).encode())
    if not project.lost_volume.may_be_newest_backup(rows):
        expected = len(project.lost_volume.saved_rows)
        raise Violation((Invariant.FRESHNESS, f"{project.name} was recovered with {len(rows)} of {expected} rows"))
    project.lost_volume = None
    mounted = wait_until(
        lambda: bed.mounted_volume(project, model.up), "its volume", within_s=SETTLE_WITHIN_S, tolerate=NODE_ERRORS
    )
    if mounted != project.key:
        raise Violation((Invariant.FRESHNESS, f"{project.release.mount} was {project.key}, and is now {mounted}"))
    model.volumes[project.key] = Volume(rows=rows)
    for key in set(project.keys.values()) - {project.key}:
        for node in bed.copies(key):
            model.volumes[key] = Volume(node, bed.stored_rows(node, key))
