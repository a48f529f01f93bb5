"""Restore a backup from before a migration, which here is a job that adds a row. `plan.py` says when."""

from msgspec.structs import replace

from tests.sequences import backup_steps, project_steps, volume_steps
from tests.sequences.engines import find_rows
from tests.sequences.model import MIGRATION, Invariant, Violation


def restore(run, step):
    """From an off-site backup. A scheduled one may come between, and rightly has the migration."""
    project = run.model.projects[step.subject]
    backup_steps.back_up_volumes(run, [project.key])
    before = _snapshots(run, project.key)
    _migrate(run, project)
    plan = backup_steps.restore(run, replace(step, subject=project.key))
    if _snapshots(run, project.key) <= before:
        _recover(run, project, plan)


def load(run, step):
    """From a saved dump or archive."""
    project = run.model.projects[step.subject]
    volume_steps.back_up(run, replace(step, subject=project.key))
    _migrate(run, project)
    output = volume_steps.restore(run, replace(step, subject=project.key))
    if output is not None:
        _recover(run, project, output)


def _snapshots(run, key):
    return {snapshot["id"] for snapshot in backup_steps.listed_snapshots(run) if snapshot["volume"] == key}


def _migrate(run, project):
    _deploy(run, project, project_steps.next_release(run, project, migration=run.next_row()))


def _recover(run, project, announcement):
    if _is_migrated(run, project):
        raise Violation((Invariant.MIGRATIONS, f"the restore of {project.key} ran `{MIGRATION}` unasked"))
    if f"`{MIGRATION}`" not in announcement:
        raise Violation((Invariant.MIGRATIONS, f"the restore does not name `{MIGRATION}`:\n{announcement}"))
    _deploy(run, project, project.release)


def _deploy(run, project, release):
    run.once(*project_steps.deploy_words(run, project, release), "--yes")
    project_steps.note_release(run, project, release)
    if not _is_migrated(run, project):
        raise Violation((Invariant.MIGRATIONS, f"the deployment of {project.name} has not run `{MIGRATION}`"))
    run.model.volumes[project.key].rows.add(release.migration)


def _is_migrated(run, project):
    return project.release.migration in find_rows(run.request_at_once(project).encode())
