"""Which steps are possible in the current state, and how likely each is."""

from collections import defaultdict

import msgspec

from manor.provision.clusters import ClusterFile
from tests.sequences import access_steps, backup_steps, bystander, node_steps, project_steps
from tests.sequences.model import ADMINISTRATORS, CI, NODES, Step, token_name

KILLED_SHARE = 0.12
FAILURES = ("kill", "boot", "reinstall")  # the steps that are not commands
# kind -> its function and its weight. Steps that are rarely possible weigh more.
KINDS = {
    "create": (node_steps.create, 1),
    "setup": (node_steps.setup, 3),
    "add": (node_steps.add, 4),
    "add_again": (node_steps.add, 8),
    "remove": (node_steps.remove, 3),
    "abandon": (node_steps.abandon, 1.5),
    "forget": (node_steps.forget, 8),
    "drain": (node_steps.drain, 2),
    "activate": (node_steps.activate, 6),
    "kill": (node_steps.kill, 5),
    "boot": (node_steps.boot, 6),
    "reinstall": (node_steps.reinstall, 1),
    "login": (access_steps.login, 3),
    "lose_laptop": (access_steps.lose_laptop, 3),
    "adopt": (access_steps.adopt, 2),
    "create_token": (access_steps.create_token, 8),
    "revoke": (access_steps.revoke, 4),
    "list_tokens": (access_steps.list_tokens, 1),
    "use_revoked": (access_steps.use_revoked, 3),
    "rotate": (access_steps.rotate, 4),
    "deploy": (project_steps.deploy, 5),
    "deploy_unchanged": (project_steps.deploy_unchanged, 3),
    "rename_volume": (project_steps.rename_volume, 1.5),
    "rename_project": (project_steps.rename_project, 2),
    "remove_project": (project_steps.remove_project, 1.5),
    "exec": (project_steps.read_with_exec, 2),
    "back_up": (project_steps.back_up, 4),
    "archive": (project_steps.archive, 1),
    "fetch_backup": (project_steps.fetch_backup, 2),
    "restore": (project_steps.restore, 2),
    "restore_elsewhere": (project_steps.restore, 20),
    "promote": (project_steps.promote, 30),
    "move": (project_steps.move, 4),
    "delete_stale_copy": (project_steps.delete_stale_copy, 2),
    "delete_volume": (project_steps.delete_volume, 1),
    "enable_backups": (backup_steps.enable, 30),
    "back_up_off_site": (backup_steps.back_up, 8),
    "list_backups": (backup_steps.list_backups, 2),
    "restore_backup": (backup_steps.restore, 6),
    "restore_lost": (backup_steps.restore, 25),
    "second_cluster": (backup_steps.second_cluster, 1),
    "partition": (backup_steps.partition, 5),
    "boot_without_disk": (backup_steps.boot_without_disk, 2),
    "down_with_volumes": (backup_steps.down_with_volumes, 1.5),
    "ship_directory": (backup_steps.ship_directory, 1),
    "interrupt_exec": (bystander.interrupt_exec, 2),
    "widen_sandbox": (bystander.widen_sandbox, 2),
}


def action_of(step):
    return KINDS[step.kind][0]


def choose_step(run, rng, kinds=KINDS, killed_share=KILLED_SHARE):
    by_kind = defaultdict(list)
    for step in possible_steps(run):
        if step.kind in kinds:
            by_kind[step.kind].append(step)
    (kind,) = rng.choices(list(by_kind), [KINDS[kind][1] for kind in by_kind])
    step, kill_at = rng.choice(by_kind[kind]), round(rng.uniform(0.2, 0.95), 2)
    is_killed = rng.random() < killed_share and kind not in FAILURES
    return msgspec.structs.replace(step, kill_at=kill_at) if is_killed else step


def is_possible(run, step):
    return msgspec.structs.replace(step, kill_at=None) in possible_steps(run)


def possible_steps(run):
    model = run.model
    if not model.members:
        return [Step("create", "ann", node) for node in NODES]
    if not model.volumes and not model.deployed and model.has_majority and _can_work(run, "ann"):
        return [Step("deploy", "ann", subject="shop")]
    steps = [*_failures(model), *_ci_steps(model)]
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


def _access_steps(model, who):
    yield Step("rotate", who)
    yield Step("list_tokens", who)
    if model.tokens.get(CI) not in model.valid_tokens:
        yield Step("create_token", who)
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
            yield from (Step("remove", who, node, command) for command in ("node", "setup"))
        if keeps_majority and model.active - {node} and model.volumes_on(node):
            yield Step("abandon", who, node)


def _can_deploy(model, key):
    return model.has_majority and model.active and model.is_available(key)


def _project_steps(model, who):
    for project in model.projects.values():
        name = project.name
        if (project.is_deployed or not model.deployed) and _can_deploy(model, project.key):
            yield Step("deploy", who, subject=name)
        if project.is_deployed:
            yield Step("remove_project", who, subject=name)
            if model.is_available(project.key):
                yield Step("exec", who, subject=name)
            if _can_deploy(model, project.key):
                yield Step("deploy_unchanged", who, subject=name)
                if _can_deploy(model, f"{name}/{project_steps.OTHER_VOLUME[project.volume]}"):
                    yield Step("rename_volume", who, subject=name)
        elif model.deployed and _can_deploy(model, f"{name}/{model.deployed[0].volume}"):
            yield Step("rename_project", who, subject=name)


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
    if not model.has_second_cluster:
        yield from (Step("second_cluster", who, subject=project.name) for project in model.deployed)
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
    yield Step("ship_directory", who)
    yield Step("widen_sandbox", who)
    if run.sessions:
        yield Step("interrupt_exec", who)
    for project in model.deployed:
        key, volume = project.key, model.volumes[project.key]
        if all(run.bed.copies(name) <= model.up for name in model.volumes_of(project.name)):
            yield Step("down_with_volumes", who, subject=project.name)
        if not model.is_available(key):
            continue
        yield Step("boot_without_disk", who, subject=key)
        if len(model.members) > 2 and volume.saved_rows is not None:
            yield from (Step("partition", who, node, key) for node in sorted(model.active - {volume.home}))
