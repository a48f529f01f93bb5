"""`manor` with a planted defect: `python defects.py FUNCTION ARGUMENT...`."""

import sys

from manor import cli
from manor.deployment import hazards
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
    hazards.volumes_replaced = lambda name, left, empty: None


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


if __name__ == "__main__":
    globals()[sys.argv.pop(1)]()
    sys.exit(cli.main())
