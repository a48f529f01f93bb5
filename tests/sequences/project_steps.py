"""Steps that change what a project runs. `plan.py` says when each is possible."""

from dataclasses import replace

from tests.sequences.engines import ENGINES
from tests.sequences.invariants import require_fresh
from tests.sequences.model import CI, LOCAL_ROWS, OPERATOR, Engine, Invariant, Violation, Volume
from tests.sequences.run import SETTLE_WITHIN_S
from tests.waiting import NODE_ERRORS, wait_until


def deploy_words(run, project, release):
    """Write the Compose file, and return the command that deploys it."""
    words = ["deploy", "-f", run.bed.checkout(project.name).write_compose(project.name, release)]
    if run.step.who == CI:
        words += ["--cluster", f"root@{run.step.node}", "--strict"]
    return words


def _change(run, project, release, words):
    """Run a command that leads to a release. If it passes without `--yes`, the operator expects the same rows."""
    if "--strict" in words and _lacks_uploads(run, project, words):
        words = [word for word in words if word != "--strict"]
    accepts = [] if "--strict" in words else ["--yes"]
    wants_other_data = ["--allow-empty", release.service] if release.mount != project.release.mount else []
    if not wants_other_data or not project.is_deployed:
        with run.writing():
            run.manor(*words, *wants_other_data, *accepts)
    elif run.once(*words, statuses=(0, 1)).returncode == 0:
        project.keys[release.mount] = project.key
    else:
        run.totals["refused hazards"] += 1
        run.require_serving(project)
        run.manor(*words, *wants_other_data, *accepts)
    _check_change(run, project, release)


def _lacks_uploads(run, project, words):
    """Return whether the command is refused because a clone lacks untracked files. The operator then keeps them."""
    if not (project.is_deployed and ENGINES[project.application.engine].tracked_files):
        return False
    return "lacks untracked files" in run.once(*words, "--dry-run", statuses=(0, 1)).stdout


def _check_change(run, project, release):
    note_release(run, project, release)
    if project.key not in run.model.volumes:
        discover_volume(run, project)
    run.require_serving(project)
    ready = {instance.service for instance in run.bed.instances(run.model.up) if instance.ready}
    run.require(project.web in ready, f"only {ready} are ready")


def note_release(run, project, release):
    before = project.release
    if project.has_old_key or release.of_web != before.of_web:
        run.may_stop.add(project.web)
    if project.has_old_key or release.of_database != before.of_database:
        run.may_stop.add(project.database)
    project.release = release
    project.is_deployed = True
    project.has_old_key = False


def discover_volume(run, project):
    """Add the project's new volume to the model. A directory may become one only at its first write."""
    bed, model = run.bed, run.model
    row = run.next_row()
    response = run.request_at_once(project, row)
    volume = Volume(rows={row} | {local for local in LOCAL_ROWS if local in response})
    require_fresh(f"the new volume of {project.name}", volume, response, "its node")
    key = wait_until(
        lambda: bed.mounted_volume(project, model.up), "the new volume", within_s=SETTLE_WITHIN_S, tolerate=NODE_ERRORS
    )
    if project.keys.setdefault(project.release.mount, key) != key:
        raise Violation((Invariant.FRESHNESS, f"{project.release.mount} was {project.key}, and is now {key}"))
    model.volumes[key] = volume


def next_release(run, project, **changes):
    """A migration is in the file for one release only."""
    checkout = run.model.checkouts[project.application.repository]
    return replace(project.release, **{"checkout": checkout, "migration": None} | changes)


def _deploy(run, step, **changes):
    project = run.model.projects[step.subject]
    release = next_release(run, project, **changes)
    _change(run, project, release, deploy_words(run, project, release))


def deploy(run, step):
    _deploy(run, step, version=run.next_number())


def deploy_unchanged(run, step):
    _deploy(run, step)


def update_database(run, step):
    _deploy(run, step, revision=run.next_number(), starts_first=False)


def start_first(run, step):
    """The order stays in the file, so it also applies to later restarts, renames and rollbacks."""
    _deploy(run, step, revision=run.next_number(), starts_first=True)


def clone(run, project):
    """Replace the checkout with a clean clone, and return the release that it would deploy."""
    run.bed.checkout(project.name).replace_with_clone()
    run.model.checkouts[project.application.repository] += 1
    return next_release(run, project)


def deploy_clean_clone(run, step):
    clone(run, run.model.projects[step.subject])
    _deploy(run, step)


def deploy_without_env(run, step):
    """Deploy a clone that has no `.env`. If that passes, the operator expects the same rows and secret."""
    project = run.model.projects[step.subject]
    release = clone(run, project)
    words = deploy_words(run, project, release)
    run.bed.checkout(project.name).delete_env_file()
    done = run.once(*words, statuses=(0, 1))
    if done.returncode == 0:
        _check_change(run, project, release)
    else:
        run.require(".env" in done.stdout, f"the refusal does not name the file:\n{done.stdout}")
        run.require_serving(project)


def toggle_variable(run, step):
    """Remove a variable from `.env`, or put it back. The file is present, so `--strict` has no reason to refuse."""
    project = run.model.projects[step.subject]
    release = next_release(run, project, has_banner=not project.release.has_banner)
    _change(run, project, release, [*deploy_words(run, project, release), "--strict"])


def deploy_after_local_run(run, step):
    project = run.model.projects[step.subject]
    run.bed.checkout(project.name).run_locally(project.release.source)
    run.model.checkouts[project.application.repository] += 1
    _deploy(run, step)


def rename_source(run, step):
    """Rename the volume or the directory, or give it its old name back."""
    _deploy(run, step, source=run.model.projects[step.subject].with_other_source().source)


def rename_service(run, step):
    project = run.model.projects[step.subject]
    release = next_release(run, project, service=project.with_other_service().service)
    _change(run, project, release, [*deploy_words(run, project, release), "--remove-orphans"])


def rename_project(run, step):
    """Deploy the running project under the other name: that is refused, and with `--yes` both run."""
    project = run.model.projects[step.subject]
    running = run.model.running_twin(project)
    refusal = run.once(*deploy_words(run, project, running.release), statuses=(1,)).stdout
    run.require(f"already runs as `{running.name}`" in refusal, f"the refusal does not explain:\n{refusal}")
    _deploy(run, step, source=running.release.source)


def rollback(run, step):
    """A command that may be repeated names the release, or it would go back twice."""
    project = run.model.projects[step.subject]
    version = list(project.history)[step.number]
    words = ["rollback", "-p", project.name]
    if step.kill_at or version != run.observe().get("/v1/roles")[project.name]["rollback_to"]:
        words.append(version)
    if step.who == OPERATOR:
        words += ["--cluster", f"root@{step.node}"]
    project.has_old_key = run.played["rotate"] > 0
    _change(run, project, project.history[version], words)
    project.has_old_key = run.played["rotate"] > 0


def roll_back_with_ctl(run, step):
    """Go back to a release that mounts other data. Only the leader can tell, and refuse."""
    project = run.model.projects[step.subject]
    version = list(project.history)[step.number]
    words = ["--cluster", "default", "update", project.name, "rollback", version]
    done = run.once(*words, statuses=(0, 1), program="verwalter-ctl")
    if done.returncode == 0:
        release = project.history[version]
        project.keys[release.mount] = project.key
        project.has_old_key = run.played["rotate"] > 0
        note_release(run, project, release)
    else:
        volume = project.key.partition("/")[2]
        run.require(f"`{volume}`" in done.stdout, f"the refusal does not name the volume:\n{done.stdout}")
        run.require_serving(project)


def restart(run, step):
    project = run.model.projects[step.subject]
    old_pids = {instance.pid for instance in run.bed.databases(project, run.model.up)}
    with run.writing():
        run.manor("restart", project.database)
    run.may_stop.add(project.database)
    run.require_serving(project)
    new_pids = {instance.pid for instance in run.bed.databases(project, run.model.up) if instance.ready} - old_pids
    run.require(len(new_pids) == project.count, f"{len(new_pids)} new instances are ready")


def _set_count(run, project, count, *words, statuses=(0,)):
    """It is never killed, because the status tells which count applies."""
    with run.writing():
        done = run.once(*words, statuses=statuses)
    if count < project.count:
        run.may_stop.add(project.database)
    if done.returncode == 0:
        project.count = count
    run.require_serving(project)
    ready = [instance for instance in run.bed.databases(project, run.model.up) if instance.ready]
    run.require(len(ready) >= project.count, f"only {ready} are ready")


def scale_up(run, step):
    """Replicas may share uploads. For a database, the command may refuse, and must then change nothing."""
    project = run.model.projects[step.subject]
    statuses = (0,) if project.application.engine is Engine.UPLOADS else (0, 1)
    _set_count(run, project, 2, "scale", f"{project.database}=2", statuses=statuses)


def scale_down(run, step):
    project = run.model.projects[step.subject]
    _set_count(run, project, 1, "scale", f"{project.database}=auto")


def stop(run, step):
    project = run.model.projects[step.subject]
    _set_count(run, project, 0, "stop", project.database)
    run.require(not run.bed.databases(project, run.model.up), f"{project.database} still runs")


def start(run, step):
    project = run.model.projects[step.subject]
    _set_count(run, project, 1, "start", project.database)


def remove_project(run, step):
    project = run.model.projects[step.subject]
    with run.writing():
        run.manor("down", "-p", project.name, "--yes")
    project.is_deployed = False
    services = {project.database, project.web}
    run.may_stop |= services
    left = [instance for instance in run.bed.instances(run.model.up) if instance.service in services]
    run.require(not left, f"{left} still run")


def down_with_volumes(run, step):
    project = run.model.projects[step.subject]
    run.once("down", "-p", project.name, "-v", "--yes")
    run.may_stop |= {project.database, project.web}
    for key in run.model.discard(project):
        run.require(not run.bed.copies(key), f"{key} still exists")


def read_with_exec(run, step):
    project = run.model.projects[step.subject]
    output = run.once("exec", project.database, *ENGINES[project.application.engine].read_command).stdout
    require_fresh(project.key, run.model.volumes[project.key], output, "exec")
