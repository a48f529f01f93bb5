"""Which steps are possible in the current state, and how likely each is.

Besides the ordinary commands, there are these steps:

- deployments: `start-first`; a clean clone, one without `.env` or a variable, or after a local run; renames of a
  project, service, volume or directory, and rollbacks across them.
- backups: a tight retention; a second cluster on the repository; a restore across a migration; a move and a save while
  Redis cannot save.
- disasters: a laptop is lost, or a majority, or everything; on a new cluster, each project is restored and deployed in
  either order.
- partitions: a node loses the cluster but not its clients, and its volume goes elsewhere, or that restore fails; it
  reboots like that, or refuses SSH and backs up its stale copy.
- power losses: a node boots without its data disk, without a leader, or after its database was stopped; a client dies
  with a lock.
- failures: a node is killed or reinstalled; 12 % of the commands get `kill -9`, and are repeated unless they rotate a
  key.
"""

from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import msgspec

from manor.deploy.provision.clusters import ClusterFile
from tests.sequences import (
    access_steps,
    backup_steps,
    bystander,
    disaster_steps,
    migration_steps,
    node_steps,
    outage_steps,
    project_steps,
    volume_steps,
)
from tests.sequences.model import ADMINISTRATORS, CI, NODES, OPERATOR, Engine, Step, is_in_memory, token_name

SCENARIOS = Path(__file__).with_name("scenarios")
KILLED_SHARE = 0.12
FAILURES = ("kill", "boot", "reinstall")  # the steps that are not commands


class Kind(NamedTuple):
    """Steps that are rarely possible weigh more."""

    action: Callable
    weight: float
    data_weight: float = 0


KINDS = {
    "create": Kind(node_steps.create, 1, 1),
    "setup": Kind(node_steps.setup, 3),
    "add": Kind(node_steps.add, 4),
    "add_again": Kind(node_steps.add, 8),
    "remove": Kind(node_steps.remove, 3),
    "abandon": Kind(node_steps.abandon, 1.5),
    "forget": Kind(node_steps.forget, 8),
    "drain": Kind(node_steps.drain, 2),
    "activate": Kind(node_steps.activate, 6),
    "kill": Kind(node_steps.kill, 5),
    "boot": Kind(node_steps.boot, 6),
    "reinstall": Kind(node_steps.reinstall, 1),
    "login": Kind(access_steps.login, 3),
    "lose_laptop": Kind(access_steps.lose_laptop, 3),
    "adopt": Kind(access_steps.adopt, 2),
    "create_token": Kind(access_steps.create_token, 8),
    "create_operator_token": Kind(access_steps.create_token, 6),
    "revoke": Kind(access_steps.revoke, 4),
    "list_tokens": Kind(access_steps.list_tokens, 1),
    "use_revoked": Kind(access_steps.use_revoked, 3),
    "rotate": Kind(access_steps.rotate, 4),
    "deploy": Kind(project_steps.deploy, 5, 2),
    "deploy_unchanged": Kind(project_steps.deploy_unchanged, 3, 1),
    "deploy_new": Kind(project_steps.deploy, 20, 40),
    "update_database": Kind(project_steps.update_database, 1, 2),
    "start_first": Kind(project_steps.start_first, 2, 7),
    "deploy_clean_clone": Kind(project_steps.deploy_clean_clone, 1.5, 5),
    "deploy_without_env": Kind(project_steps.deploy_without_env, 1.5, 3),
    "toggle_variable": Kind(project_steps.toggle_variable, 1, 1.5),
    "deploy_after_local_run": Kind(project_steps.deploy_after_local_run, 1, 3),
    "rollback": Kind(project_steps.rollback, 2, 6),
    "rollback_across_rename": Kind(project_steps.rollback, 3, 8),
    "rollback_with_ctl": Kind(project_steps.roll_back_with_ctl, 4, 5),
    "restart": Kind(project_steps.restart, 2, 6),
    "scale_up": Kind(project_steps.scale_up, 1.5, 5),
    "scale_down": Kind(project_steps.scale_down, 4, 6),
    "stop": Kind(project_steps.stop, 1, 3),
    "start": Kind(project_steps.start, 8, 12),
    "rename_service": Kind(project_steps.rename_service, 1.5, 5),
    "rename_volume": Kind(project_steps.rename_source, 1.5, 2.5),
    "rename_directory": Kind(project_steps.rename_source, 1.5, 3),
    "rename_project": Kind(project_steps.rename_project, 2),
    "remove_project": Kind(project_steps.remove_project, 1.5, 0.7),
    "exec": Kind(project_steps.read_with_exec, 2, 1),
    "back_up": Kind(volume_steps.back_up, 3, 1.5),
    "archive": Kind(volume_steps.archive, 3, 3),
    "fetch_backup": Kind(volume_steps.fetch_backup, 2, 0.5),
    "restore": Kind(volume_steps.restore, 2, 5),
    "restore_elsewhere": Kind(volume_steps.restore, 20),
    "promote": Kind(volume_steps.promote, 30),
    "move": Kind(volume_steps.move, 4, 7),
    "copy_unsaved": Kind(volume_steps.copy_unsaved, 2, 3),
    "delete_stale_copy": Kind(volume_steps.delete_stale_copy, 2, 2),
    "delete_volume": Kind(volume_steps.delete_volume, 1, 1),
    "enable_backups": Kind(backup_steps.enable, 30, 30),
    "back_up_off_site": Kind(backup_steps.back_up, 8, 6),
    "list_backups": Kind(backup_steps.list_backups, 2, 0.5),
    "restore_backup": Kind(backup_steps.restore, 6, 7),
    "restore_lost": Kind(backup_steps.restore, 25),
    "restore_across_migration": Kind(migration_steps.restore, 2, 2),
    "load_across_migration": Kind(migration_steps.load, 1.5, 2),
    "second_cluster": Kind(backup_steps.second_cluster, 1),
    "lose_cluster": Kind(disaster_steps.lose_cluster, 0.7, 1.2),
    "restore_then_deploy": Kind(disaster_steps.restore_then_deploy, 40, 60),
    "deploy_then_restore": Kind(disaster_steps.deploy_then_restore, 40, 60),
    "partition": Kind(outage_steps.partition, 3),
    "cut_off_and_restore": Kind(outage_steps.cut_off_and_restore, 4),
    "cut_off_and_fail_to_restore": Kind(outage_steps.cut_off_and_fail_to_restore, 3),
    "cut_off_and_promote": Kind(outage_steps.cut_off_and_promote, 8),
    "stop_while_off": Kind(outage_steps.stop_while_off, 2),
    "boot_without_leader": Kind(outage_steps.boot_without_leader, 1.5, 0.5),
    "kill_client": Kind(outage_steps.kill_client, 2),
    "boot_without_disk": Kind(backup_steps.boot_without_disk, 2),
    "down_with_volumes": Kind(project_steps.down_with_volumes, 1.5, 0.5),
    "interrupt_exec": Kind(bystander.interrupt_exec, 2),
    "widen_sandbox": Kind(bystander.widen_sandbox, 2),
}
MIXES = {
    "all": {name: kind.weight for name, kind in KINDS.items()},
    "data": {name: kind.data_weight for name, kind in KINDS.items() if kind.data_weight},
}


def play(run, step, **options):
    run.play(step, KINDS[step.kind].action, **options)


def read_steps(path):
    return msgspec.yaml.decode(path.read_bytes(), type=list[Step])


def choose_step(run, rng, weights, killed_share=KILLED_SHARE):
    by_kind = defaultdict(list)
    for step in possible_steps(run):
        if step.kind in weights:
            by_kind[step.kind].append(step)
    (kind,) = rng.choices(list(by_kind), [weights[kind] for kind in by_kind])
    step, kill_at = rng.choice(by_kind[kind]), round(rng.uniform(0.2, 0.95), 2)
    is_killed = rng.random() < killed_share and kind not in FAILURES
    return msgspec.structs.replace(step, kill_at=kill_at) if is_killed else step


def is_possible(run, step):
    return msgspec.structs.replace(step, kill_at=None) in possible_steps(run)


def possible_steps(run):
    model = run.model
    if not model.members:
        return [Step("create", "ann", node) for node in NODES]
    steps = [*_failures(model), *_ci_steps(model), *_operator_steps(model)]
    for who in ADMINISTRATORS:
        steps += _joining_steps(run, who)
        if _can_work(run, who):
            steps += [*_access_steps(model, who), *_node_steps(run, who)]
            if model.has_majority:
                steps += [
                    *_project_steps(model, who),
                    *_volume_steps(run, who),
                    *_backup_steps(model, who),
                    *_mishaps(run, who),
                ]
    return steps


def _can_work(run, who):
    """Otherwise the computer needs `manor login`."""
    return run.model.tokens.get(who) in run.model.valid_tokens and _knows_a_member(run, who)


def _knows_a_member(run, who):
    path = run.bed.saved_cluster(who) / "cluster.yaml"
    hosts = msgspec.yaml.decode(path.read_bytes(), type=ClusterFile).hosts if path.exists() else ()
    return any(host.name in run.model.up for host in hosts)


def _failures(model):
    """A node with the last schedule and record stays up: the manual says what is lost otherwise."""
    for node in NODES:
        if node in model.up and model.current - {node}:
            yield Step("kill", node=node)
        if node in model.down - model.reinstalled:
            yield Step("boot", node=node)
        if node in model.forgotten - model.running and model.has_majority:
            yield Step("boot", node=node)
        if node in (model.down | model.forgotten) - model.running - model.reinstalled:
            yield Step("reinstall", node=node)


def _joining_steps(run, who):
    model = run.model
    for node in sorted(model.up):
        yield Step("login", who, node)
        if who in model.tokens:
            yield Step("lose_laptop", who, node)
        yield Step("adopt", who, node)
    if model.tokens.get(who) in model.revoked_tokens and _knows_a_member(run, who):
        yield from (Step("use_revoked", who, subject=project.name) for project in model.deployed)


def _ci_steps(model):
    for project in model.deployed if CI in model.tokens else ():
        for node in sorted(model.up):
            if model.tokens[CI] in model.revoked_tokens:
                yield Step("use_revoked", CI, node, project.name)
            elif _can_deploy(model, project.key):
                yield Step("deploy", CI, node, project.name)
                yield Step("deploy_unchanged", CI, node, project.name)


def _operator_steps(model):
    if model.tokens.get(OPERATOR) in model.valid_tokens:
        for node in sorted(model.up):
            yield from (msgspec.structs.replace(step, node=node) for step in _rollbacks(model, OPERATOR))


def _access_steps(model, who):
    yield Step("rotate", who)
    yield Step("list_tokens", who)
    if model.tokens.get(CI) not in model.valid_tokens:
        yield Step("create_token", who)
    if model.tokens.get(OPERATOR) not in model.valid_tokens:
        yield Step("create_operator_token", who, subject=OPERATOR)
    for name in sorted(set(map(token_name, model.valid_tokens))):
        yield Step("revoke", who, subject=name)


def _node_steps(run, who):
    model = run.model
    yield Step("setup", who)
    for node in NODES:
        is_outside = node not in model.members or node in model.reinstalled
        if is_outside and (model.has_majority or model.down == {node}):
            is_known = node in model.members or run.bed.file(node, "/etc/manor").exists()
            yield Step("add_again" if is_known else "add", who, node)
        if node in model.down:
            yield Step("forget", who, node)
        if node not in model.up or not model.has_majority:
            continue
        if node in model.drained:
            yield Step("activate", who, node)
        elif model.active - {node}:
            yield Step("drain", who, node)
        keeps_majority = 2 * (len(model.up) - 1) > len(model.members) - 1
        if (keeps_majority and model.active - {node}) or (model.members == {node} and model.volumes_on(node)):
            yield Step("remove", who, node)
        if keeps_majority and model.active - {node} and model.volumes_on(node):
            yield Step("abandon", who, node)


def _can_deploy(model, key):
    return model.has_majority and model.active and model.is_available(key)


def _can_change(model, project, release):
    """A count that was set by hand belongs to one service's name, and replicas share only a directory with data."""
    if _is_renamed(project, release) and (project.count != 1 or not model.is_available(project.key)):
        return False
    return _can_deploy(model, project.keys.get(release.mount))


def _is_renamed(project, release):
    return (release.service, release.source) != (project.release.service, project.release.source)


def _project_steps(model, who):
    for project in model.projects.values():
        kinds = _changes(model, project) if project.is_deployed else _first_deployments(model, project)
        yield from (Step(kind, who, subject=project.name) for kind in kinds)
    for step in _rollbacks(model, who):
        yield step
        project = model.projects[step.subject]
        if project.count and list(project.history.values())[step.number].source != project.release.source:
            yield msgspec.structs.replace(step, kind="rollback_with_ctl")


def _rollbacks(model, who):
    for project in model.deployed:
        for number, release in enumerate(project.history.values()):
            if release != project.release and _can_change(model, project, release):
                kind = "rollback_across_rename" if _is_renamed(project, release) else "rollback"
                yield Step(kind, who, subject=project.name, number=number)


def _first_deployments(model, project):
    if not _can_deploy(model, project.key):
        return
    twin = model.running_twin(project)
    if project.lost_volume:
        yield from ("restore_then_deploy", "deploy_then_restore")
    elif twin is None and project.name == project.application.repository:
        yield "deploy_new"
    elif twin and _can_change(model, project, twin.release):
        yield "rename_project"


def _changes(model, project):
    application = project.application
    if project.count == 1:
        yield "remove_project"
    if project.count and model.is_available(project.key):
        yield "exec"
    if not _can_deploy(model, project.key):
        return
    yield from ("deploy", "deploy_unchanged", "update_database", "start_first", "deploy_clean_clone")
    yield from ("deploy_without_env", "toggle_variable")
    yield from {0: ["start"], 1: ["restart", "stop", "scale_up"], 2: ["restart", "stop", "scale_down"]}[project.count]
    if application.mounts_directory:
        yield "deploy_after_local_run"
    if _can_change(model, project, project.with_other_service()):
        yield "rename_service"
    if len(application.sources) > 1 and _can_change(model, project, project.with_other_source()):
        yield "rename_directory" if application.mounts_directory else "rename_volume"


def _volume_steps(run, who):
    model = run.model
    for key, volume in model.volumes.items():
        stale = sorted(run.bed.copies(key, model.up) - {volume.home})
        yield Step("fetch_backup", who, subject=key)
        if not model.is_available(key):
            yield from (Step("promote", who, node, key) for node in stale)
            yield from (Step("restore_elsewhere", who, node, key) for node in sorted(model.active) if volume.backup)
            continue
        yield Step("back_up", who, subject=key)
        yield Step("archive", who, subject=key)
        yield from (Step("delete_stale_copy", who, node, key) for node in stale)
        yield from (Step("move", who, node, key) for node in sorted(model.active - {volume.home}) if not stale)
        if volume.backup:
            yield Step("restore", who, subject=key)
        if not model.database_of(key) and run.bed.copies(key) <= model.up:
            yield Step("delete_volume", who, subject=key)


def _backup_steps(model, who):
    if model.repository is None:
        if not model.down:
            yield Step("enable_backups", who)
        return
    yield Step("list_backups", who)
    if not model.has_second_cluster and model.projects["shop"].is_deployed:
        yield Step("second_cluster", who, subject="shop")
    is_recovering = any(project.lost_volume for project in model.projects.values())
    if model.deployed and not is_recovering and all(map(model.is_available, model.volumes)):
        yield Step("lose_cluster", who, NODES[len(model.members) - 1])
    for key, volume in model.volumes.items():
        if model.is_available(key):
            yield Step("back_up_off_site", who, subject=key)
        if volume.saved_rows is None or not model.database_of(key):  # only its service can load a dump
            continue
        if model.is_available(key):
            yield Step("restore_backup", who, subject=key)
        else:
            yield from (Step("restore_lost", who, node, key) for node in sorted(model.active))


def _mishaps(run, who):
    """Each begins and ends with all members up."""
    model = run.model
    if model.down or not model.active:
        return
    yield Step("widen_sandbox", who)
    if run.sessions:
        yield Step("interrupt_exec", who)
    for project in model.deployed:
        key, volume = project.key, model.volumes[project.key]
        if all(run.bed.copies(name) <= model.up for name in model.volumes_of(project.name)):
            yield Step("down_with_volumes", who, subject=project.name)
        if not model.is_available(key) or not project.count:
            continue
        yield Step("boot_without_disk", who, subject=key)
        yield Step("load_across_migration", who, subject=project.name)
        if model.repository:
            yield Step("restore_across_migration", who, subject=project.name)
        if volume.home in model.active:
            yield from (Step(kind, who, subject=project.name) for kind in _outages(run, project))


def _outages(run, project):
    """These steps choose their nodes themselves, so a saved list does not depend on where the volume is placed."""
    model, volume = run.model, run.model.volumes[project.key]
    others = model.active - {volume.home}
    if len(model.members) > 1:
        yield "boot_without_leader"
    if others and is_in_memory(project.key) and project.count == 1 and run.bed.copies(project.key) == {volume.home}:
        yield "copy_unsaved"
    if len(model.members) < 3 or not others:
        return
    if project.count == 1:
        yield "stop_while_off"
    if project.application.engine in (Engine.POSTGRES, Engine.WRAPPED_POSTGRES):
        yield "kill_client"
    if model.repository:
        yield from ("partition", "cut_off_and_restore", "cut_off_and_fail_to_restore")
    if run.bed.copies(project.key, others):
        yield "cut_off_and_promote"
