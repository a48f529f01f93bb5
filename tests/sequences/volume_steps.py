"""Steps that save, load, move and delete volumes. `plan.py` says when each is possible."""

import tarfile

from msgspec.structs import replace

from tests.sequences.engines import saved_rows
from tests.sequences.invariants import lost_rows
from tests.sequences.testbed import VOLUMES


def _save(run, key, *options):
    volume, path = run.model.volumes[key], run.bed.directory / f"backup-{run.next_number()}"
    acknowledged = set(volume.rows)
    with run.writing():
        run.manor("volumes", "save", key, path, *options)
    run.require(path.exists() and acknowledged <= saved_rows(path), f"{path} lacks rows of {key}")
    volume.backup = path


def back_up(run, step):
    """With the backup command if there is one and the database runs, which then does not stop."""
    _save(run, step.subject)
    if tarfile.is_tarfile(run.model.volumes[step.subject].backup):
        run.note_restarted(step.subject)


def archive(run, step):
    _save(run, step.subject, "--archive")
    run.note_restarted(step.subject)


def fetch_backup(run, step):
    """Download the last scheduled backup. There may be none yet, or none on a running node."""
    path = run.bed.directory / f"backup-{run.next_number()}"
    done = run.once("volumes", "save", step.subject, path, "--last-backup", statuses=(0, 1))
    if done.returncode == 0:
        run.model.volumes[step.subject].backup = path
    else:
        run.require("no live node has a backup" in done.stdout, done.stdout)


def restore(run, step):
    """Return the command's output, or None if it refused a dump, which must change nothing.

    It may fail after loading a volume that is not mounted.
    """
    volume = run.model.volumes[step.subject]
    words = ["volumes", "load", step.subject, volume.backup, "--yes", *(["--node", step.node] if step.node else [])]
    if tarfile.is_tarfile(volume.backup):
        done = run.manor(*words, statuses=(0,) if run.model.database_of(step.subject) else (0, 1))
    elif (done := run.once(*words, statuses=(0, 1))).returncode:
        volume.backup = None
        return None
    volume.replace_content(step.node or volume.home, saved_rows(volume.backup))
    run.note_restarted(step.subject)
    return done.stdout


def promote(run, step):
    rows = run.bed.stored_rows(step.node, step.subject)
    run.once("volumes", "promote", step.subject, step.node, statuses=(1,))
    run.manor("volumes", "promote", step.subject, step.node, "--yes")
    run.model.volumes[step.subject].replace_content(step.node, rows)


def move(run, step):
    volume = run.model.volumes[step.subject]
    with run.writing():
        run.manor("volumes", "move", step.subject, step.node)
    volume.home = step.node
    run.require_none(lost_rows(run.bed, run.model))
    run.note_restarted(step.subject)
    copies = run.bed.copies(step.subject, run.model.up)
    run.require(copies == {step.node}, f"{step.subject} is on {copies}")


def copy_unsaved(run, step):
    """While Redis cannot save, a move and a save fail, and it goes on serving every row. Afterwards it moves."""
    project = run.model.projects[step.subject]
    key, home = project.key, run.model.volumes[project.key].home
    target = min(run.model.active - {home})
    snapshot = run.bed.file(home, f"{VOLUMES}/{key}/dump.rdb")
    snapshot.unlink(missing_ok=True)
    snapshot.mkdir()  # no file can be renamed to it
    for words in (("move", key, target), ("save", key, run.bed.directory / f"backup-{run.next_number()}")):
        output = run.once("volumes", *words, statuses=(1,)).stdout
        run.require("stop_grace_period" in output, f"it names no remedy:\n{output}")
        run.require_serving(project)
    snapshot.rmdir()
    move(run, replace(step, subject=key, node=target))


def delete_stale_copy(run, step):
    with run.writing():
        run.manor("volumes", "remove", step.subject, "--node", step.node, "--yes")
    run.require(not run.bed.copies(step.subject, [step.node]), f"{step.node} still has {step.subject}")


def delete_volume(run, step):
    with run.writing():
        run.once("volumes", "remove", step.subject, "--yes")
    del run.model.volumes[step.subject]
    run.require(not run.bed.copies(step.subject), f"{step.subject} still exists")
