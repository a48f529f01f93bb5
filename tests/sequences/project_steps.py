"""Steps that deploy projects and handle their volumes. `plan.py` says when each is possible."""

from tests.sequences.invariants import require_fresh
from tests.sequences.model import CI, Volume
from tests.sequences.testbed import archived_rows

OTHER_VOLUME = {"data": "files", "files": "data"}


def _deploy_words(step):
    return ("deploy", "--cluster", f"root@{step.node}", "--strict") if step.who == CI else ("deploy",)


def _deploy(run, project, volume):
    """Deploy a new version, and return the output."""
    version = run.next_number()
    run.bed.write_compose(project.name, volume, version)
    if volume == project.volume:
        with run.writing():
            done = run.manor(*_deploy_words(run.step))
    else:
        done = run.manor(*_deploy_words(run.step))
    project.version, project.is_deployed, project.has_old_key = version, True, False
    run.may_stop.add(f"{project.name}/web")
    ready = {instance.service for instance in run.bed.instances(run.model.up) if instance.ready}
    run.require({f"{project.name}/db", f"{project.name}/web"} <= ready, f"only {ready} are ready")
    return done.stdout


def _use_volume(run, project, volume):
    project.volume = volume
    run.model.volumes.setdefault(project.key, Volume())


def deploy(run, step):
    project = run.model.projects[step.subject]
    _deploy(run, project, project.volume)
    _use_volume(run, project, project.volume)


def deploy_unchanged(run, step):
    project = run.model.projects[step.subject]
    run.bed.write_compose(project.name, project.volume, project.version)
    with run.writing():
        run.manor(*_deploy_words(step))
    if project.has_old_key:
        run.may_stop.add(f"{project.name}/web")
    project.has_old_key = False


def rename_volume(run, step):
    """Starting an empty volume needs a warning. Without one, the operator still expects the old rows."""
    model, project = run.model, run.model.projects[step.subject]
    volume = OTHER_VOLUME[project.volume]
    is_new = f"{project.name}/{volume}" not in model.volumes
    output = _deploy(run, project, volume)
    run.may_stop.add(f"{project.name}/db")
    if not is_new or f"start the volume `{volume}` empty" in output:
        _use_volume(run, project, volume)


def rename_project(run, step):
    """Deploy the running project under the other name: `--strict` refuses, and without it both run."""
    (running,), project = run.model.deployed, run.model.projects[step.subject]
    run.bed.write_compose(project.name, running.volume, run.next_number())
    refusal = run.once("deploy", "--strict", statuses=(1,)).stdout
    run.require(f"already runs as `{running.name}`" in refusal, f"the refusal does not explain:\n{refusal}")
    _deploy(run, project, running.volume)
    _use_volume(run, project, running.volume)


def remove_project(run, step):
    with run.writing():
        run.manor("remove", step.subject)
    run.model.projects[step.subject].is_deployed = False
    services = {f"{step.subject}/db", f"{step.subject}/web"}
    run.may_stop |= services
    left = [instance for instance in run.bed.instances(run.model.up) if instance.service in services]
    run.require(not left, f"{left} still run")


def read_with_exec(run, step):
    key = run.model.projects[step.subject].key
    output = run.once("exec", f"{step.subject}/db", "sh", "-c", "touch /data/rows; cat /data/rows").stdout
    require_fresh(key, run.model.volumes[key], set(output.split()), "exec")


def _save(run, key, *options):
    volume, path = run.model.volumes[key], run.bed.directory / f"backup-{run.next_number()}.tar.gz"
    acknowledged = set(volume.rows)
    with run.writing():
        run.manor("volumes", "save", key, path, *options)
    run.require(path.exists() and acknowledged <= archived_rows(path), f"{path} lacks rows of {key}")
    volume.backup = path


def back_up(run, step):
    """With the backup command if the database runs, which then does not stop."""
    _save(run, step.subject)


def archive(run, step):
    run.may_stop |= run.model.database_of(step.subject)
    _save(run, step.subject, "--archive")


def fetch_backup(run, step):
    """Download the last scheduled backup. There may be none yet, or none on a running node."""
    path = run.bed.directory / f"backup-{run.next_number()}.tar.gz"
    done = run.once("volumes", "save", step.subject, path, "--last-backup", statuses=(0, 1))
    if done.returncode == 0:
        run.model.volumes[step.subject].backup = path
    else:
        run.require("no live node has a backup" in done.stdout, done.stdout)


def restore(run, step):
    volume = run.model.volumes[step.subject]
    run.manor("volumes", "load", step.subject, volume.backup, *(["--node", step.node] if step.node else []))
    volume.replace_content(step.node or volume.home, archived_rows(volume.backup))
    run.may_stop |= run.model.database_of(step.subject)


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
    run.may_stop |= run.model.database_of(step.subject)
    copies = run.bed.copies(step.subject, run.model.up)
    run.require(copies == {step.node}, f"{step.subject} is on {copies}")


def delete_stale_copy(run, step):
    with run.writing():
        run.manor("volumes", "remove", step.subject, "--node", step.node, "--yes")
    run.require(not run.bed.copies(step.subject, [step.node]), f"{step.node} still has {step.subject}")


def delete_volume(run, step):
    with run.writing():
        run.once("volumes", "remove", step.subject, "--yes")
    del run.model.volumes[step.subject]
    run.require(not run.bed.copies(step.subject), f"{step.subject} still exists")
