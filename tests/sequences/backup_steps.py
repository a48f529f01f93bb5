"""Steps with off-site backups, and the failures that they are for. `plan.py` says when each is possible."""

import json
import re
import shutil
from dataclasses import replace

from tests.data.backup.test_cluster import sftp_repository
from tests.sequences.model import STORE, Invariant, Violation, project_name
from tests.sequences.run import COMMAND_WITHIN_S, SETTLE_WITHIN_S
from tests.sequences.testbed import VOLUMES
from tests.waiting import NODE_ERRORS, wait_until

POLICY = ("--schedule", "every 5m", "--keep", "last=1", "--drill-schedule", "never", "--window", "off")


def enable(run, step):
    """The repository is on a machine of its own."""
    bed = run.bed
    bed.boot(STORE)
    repository = sftp_repository(bed.cluster, STORE, bed.directory)
    output = run.once("backup", "enable", *repository, *POLICY).stdout
    (key := bed.directory / "recovery.key").write_text(re.search(r"recovery key: (\w+)", output)[1])
    run.model.repository = [*repository, f"--key-file={key}"]


def remove_abandoned_locks(run):
    """That of a killed node would last for 30 minutes."""
    run.bed.cluster.run(STORE, "find", "/home/store/backups/locks", "-type", "f", "-mmin", "+0.5", "-delete")


def back_up_volumes(run, keys):
    remove_abandoned_locks(run)
    for key in keys:
        volume = run.model.volumes[key]
        rows = set(volume.rows)
        with run.writing():
            run.once("backup", "now", key)
        volume.saved_rows, volume.earlier_contents = rows, []


def back_up(run, step):
    back_up_volumes(run, [step.subject])
    list_backups(run, step)


def listed_snapshots(run):
    """Return the off-site backups. The output also has the command's warnings, such as that of a failed backup."""
    lines = run.once("backup", "list", "--json").stdout.splitlines()
    return json.loads("".join(line for line in lines if line.startswith(("[", " ", "]"))))


def list_backups(run, step):
    snapshots = listed_snapshots(run)
    ids = {(snapshot["cluster"], snapshot["volume_id"]) for snapshot in snapshots if not snapshot["stale"]}
    if missing := run.model.backed_up_ids - ids:
        raise Violation((Invariant.LAST_COPY, f"{missing} has no backup any more"))
    run.model.backed_up_ids = ids


def second_cluster(run, step):
    """Another cluster deploys a project of the same name, and backs up its empty volume to the same repository."""
    bed, project = run.bed, run.model.projects[step.subject]
    remove_abandoned_locks(run)
    release = replace(project.release, migration=None)  # which needs the table
    deploy = ("deploy", "-f", str(bed.checkout(project.name).write_compose(project.name, release)))
    setup = ("setup", "--package", str(bed.package), STORE)
    for words in (setup, ("backup", "enable", *run.model.repository, *POLICY), deploy, ("backup", "now")):
        done = bed.manor("second", words, kill_after_s=COMMAND_WITHIN_S, variables={})
        run.require(done.returncode == 0, done.stdout)
    run.model.has_second_cluster = True


def restore(run, step):
    """Return the plan that it has shown beforehand.

    If it refuses to choose, or may prefer a lost cluster's data, the operator names the present volume.
    """
    key, volume = step.subject, run.model.volumes[step.subject]
    words = ["backup", "restore", key, "--yes", *(["--node", step.node] if step.node else [])]
    plan = run.once(*words, "--dry-run", statuses=(0, 1)).stdout
    if run.model.lost_clusters or "--from-cluster" in plan or "--at now" in plan:
        words += ["--from-cluster", "this", "--at", "now"]
        plan = run.once(*words, "--dry-run").stdout
    run.manor(*words)
    home = step.node or volume.home
    rows = run.bed.stored_rows(home, key)
    if not volume.may_be_newest_backup(rows):
        raise Violation(
            (Invariant.FRESHNESS, f"{key} was restored with {len(rows)} rows, up to {max(rows, default=None)}")
        )
    volume.replace_content(home, rows)
    run.note_restarted(key)
    return plan


def list_volumes(run):
    done = run.once("volumes", "--json", statuses=(0, 1))
    return next((json.loads(line) for line in done.stdout.splitlines() if line.startswith("[")), [])


def boot_without_disk(run, step):
    bed, key = run.bed, step.subject
    home = run.model.volumes[key].home
    volumes = bed.file(home, VOLUMES)
    run.power_off(home)
    disk = volumes.rename(volumes.with_name("disk"))
    bed.boot(home)

    def has_reacted():
        statuses = (0, 1, 3)  # on a single node, nothing responds until its verwalter has started
        return (volumes / key).exists() or "and is gone" in run.once("status", statuses=statuses).stdout

    wait_until(has_reacted, f"a problem about {key}", within_s=SETTLE_WITHIN_S, tolerate=NODE_ERRORS)
    if (volumes / key).exists():
        raise Violation((Invariant.FRESHNESS, f"{key} was created again on {home}"))
    status = bed.cluster.file(home, "/run/lithos/status.json")  # or a retry may start it just before that schedule
    wait_until(
        lambda: f"{run.model.projects[project_name(key)].database}-" not in status.read_text(),
        "the end of its retries",
        within_s=SETTLE_WITHIN_S,
        tolerate=NODE_ERRORS,
    )
    shutil.rmtree(volumes, ignore_errors=True)
    disk.rename(volumes)
    run.may_stop |= {home, *(f"{name}/web" for name in run.model.projects)}
