"""`manor` with a planted defect: `python defects.py FUNCTION ARGUMENT...`."""

import sys

from manor import cli
from manor.deployment import change, planner
from manor.provision import administration, credentials
from manor.volume_operations import move


def move_deletes_the_source_without_copying():
    def run(transfer, plan):
        key, target = plan.request.volume, plan.request.target
        source = transfer.pins()[key].host
        with transfer.stopped([key], "a move"):
            transfer.on_node(source, "remove", key)
            transfer.remote(target).run('mkdir -p "/var/lib/manor/volumes/$1"', key)
        transfer.act("unlock_volume", key, node=target)

    move._run = run


def deploy_replaces_a_volume_silently():
    planner.find_hazards = lambda *arguments, **options: []


def move_brings_back_a_deleted_file():
    move_volume = move._run

    def move_and_ship(access, plan):
        move_volume(access, plan)
        script = 'echo present:draft-1 > "/var/lib/manor/volumes/$1/draft-1"'
        access.remote(plan.request.target).run(script, plan.request.volume)

    move._run = move_and_ship


def start_neither_executes_nor_verifies():
    change.send_counts = lambda *arguments: None
    change.verify = lambda *arguments, **options: None


def revoke_keeps_the_token():
    credentials.revoke_tokens = lambda record, name: record


def rotate_keeps_the_key():
    credentials.rotate_keys = lambda *arguments: None


def login_restarts_the_containers():
    log_in = administration.log_in

    def log_in_and_restart(cluster, *arguments):
        log_in(cluster, *arguments)
        for host in cluster.file.hosts:
            cluster.remote(host).run("systemctl stop lithos; systemctl start lithos")

    administration.log_in = log_in_and_restart


def make_lithos_overlook_databases(bed, node):
    """Unlike the others, this defect is planted on a node, and stays."""
    (module,) = bed.file(node, "/usr/lib/manor").rglob("lithos/instance/database_claims.py")
    source = module.read_text()
    for path in list(module.parent.rglob("database_claims.*")):  # with its bytecode
        path.unlink()
    module.write_text(f"{source}\nfind_claims = lambda *arguments: []\n")
    bed.cluster.run(node, "systemctl", "restart", "lithos")


if __name__ == "__main__":
    globals()[sys.argv.pop(1)]()
    sys.exit(cli.main())
