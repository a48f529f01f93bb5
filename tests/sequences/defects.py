"""Defects to plant in `manor`, as in `python defects.py FUNCTION ARGUMENT...`, or on the nodes.

A command's defect takes the function with which it replaces an attribute, so a test can tell that it still applies.
"""

import sys
from typing import NamedTuple

from manor import cli
from manor.data.volume_operations import fencing, move
from manor.deploy.deployment import change
from manor.deploy.deployment.assemble import compose_project
from manor.deploy.deployment.execute import plan_steps
from manor.deploy.deployment.plan import planner, requests
from manor.deploy.provision import administration, credentials
from manor.model.cluster_actions import UnlockVolume


def returning(value):
    return lambda *arguments, **options: value


def move_deletes_the_source_without_copying(patch):
    def run(transfer, plan):
        key, target = plan.request.volume, plan.request.target
        source = transfer.pins()[key].host
        with transfer.stopped([key], "a move"):
            transfer.on_node(source, "remove", key)
            transfer.remote(target).run('mkdir -p "/var/lib/manor/volumes/$1"', key)
        transfer.apply(UnlockVolume(volume=key, node=target))

    patch(move, "_run", run)


def deploy_replaces_a_volume_silently(patch):
    patch(planner, "find_hazards", returning([]))


def deploy_misses_no_variable(patch):
    patch(compose_project, "find_lost_variables", returning([]))


def deploy_forgets_the_jobs_after_a_restore(patch):
    patch(requests, "pending_jobs", returning(()))


def restore_does_not_fence_the_old_node(patch):
    patch(fencing, "fence_node", returning(None))


def move_brings_back_a_deleted_file(patch):
    move_volume = move._run

    def move_and_ship(access, plan):
        move_volume(access, plan)
        script = 'echo present:draft-1 > "/var/lib/manor/volumes/$1/draft-1"'
        access.remote(plan.request.target).run(script, plan.request.volume)

    patch(move, "_run", move_and_ship)


def start_neither_executes_nor_verifies(patch):
    patch(plan_steps, "send_counts", returning(None))
    patch(change, "verify_goals", returning(None))


def revoke_keeps_the_token(patch):
    patch(credentials, "revoke_tokens", lambda record, name: record)


def rotate_keeps_the_key(patch):
    patch(credentials, "rotate_keys", returning(None))


def login_restarts_the_containers(patch):
    log_in = administration.log_in

    def log_in_and_restart(cluster, *arguments):
        log_in(cluster, *arguments)
        for host in cluster.file.hosts:
            cluster.remote(host).run("systemctl stop lithos; systemctl start lithos")

    patch(administration, "log_in", log_in_and_restart)


class NodeDefect(NamedTuple):
    """A function of a daemon that does nothing, and returns a constant."""

    daemon: str
    module: str
    function: str
    result: object = None


LITHOS_OBSERVES_NO_SERVER = NodeDefect("lithos", "manor.host.databases.detection.running", "running_servers", [])
BOOT_WAITS_FOR_NO_SCHEDULE = NodeDefect("lithos", "manor.lithos.boot_hold", "is_held", False)
DEAD_CLIENTS_STAY_CONNECTED = NodeDefect("lithos", "manor.lithos.network.dead_peers", "end_connections")
LEADER_FINDS_NO_HAZARDS = NodeDefect(
    "verwalter", "manor.verwalter.scheduler.roles.volume_hazards", "hazards_of_action", []
)


def plant_on_nodes(bed, nodes, defect):
    """It stays until the node's package is installed again."""
    for node in nodes:
        (module,) = bed.file(node, "/usr/lib/manor").rglob(f"{defect.module.replace('.', '/')}.py")
        source = module.read_text()
        for path in list(module.parent.rglob(f"{module.stem}.*")):  # with its bytecode
            path.unlink()
        module.write_text(f"{source}\n{defect.function} = lambda *arguments, **options: {defect.result!r}\n")
        bed.cluster.run(node, "systemctl", "restart", defect.daemon)


if __name__ == "__main__":
    globals()[sys.argv.pop(1)](setattr)
    sys.exit(cli.main())
