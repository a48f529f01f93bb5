"""Which command lines name a database server, and which scripts are guessed to start one."""

import shlex

import pytest

from manor.host.databases.detection.commands import Command
from manor.host.databases.detection.servers import databases_started_by
from manor.host.databases.detection.start_scripts import commands_in_scripts
from manor.host.lithos_files.container import DataVolume, Tmpfs

FILES = {
    "/usr/local/bin/docker-entrypoint.sh": b"""#!/usr/bin/env bash
        initialize() {
            pg_ctl -D "$PGDATA" \\
                -w start
        }
        case "$1" in
            -*) set -- postgres "$@" ;;
        esac
        [ "$(id -u)" != 0 ] || exec gosu postgres "$0" "$@"
        exec "$@"
    """,
    "/usr/bin/postgres": b"\x7fELF",
    "/wrapper.sh": b'#!/bin/sh\nexec docker-entrypoint.sh "$@"\n',
    "/start": b'export PGDATA="${ROOT:-/data}/main"\r\n# it\'s new\r\ninitdb || true\r\nexec su-exec db postgres\r\n',
    "/maria": b'#!/bin/sh\noptions="--no-defaults --datadir=/data/sql"\nexec mariadbd $options\n',
    "/backup.sh": b'#!/bin/sh\ncase $KIND in\npostgres) pg_dump -U postgres "$@" ;;\nesac\n',
    "/loop.sh": b"#!/bin/sh\nA=xx\n" + b"A=$A$A; /loop.sh\n" * 3000,
}
VOLUMES = {
    "/data": DataVolume(name="data"),
    "/data/tmp": Tmpfs(),
    "/copy": DataVolume(name="data", read_only=True),
    "/own": DataVolume(),
}


def command(line):
    return Command(shlex.split(line), {"PGDATA": "/data/pg"}, "/data")


def named(command):
    return {database.below for database in databases_started_by(command, VOLUMES, FILES.get)}


def guessed(command):
    return {directory for inner in commands_in_scripts(command, FILES.get) for directory in named(inner)}


@pytest.mark.parametrize(
    ("line", "directory"),
    [
        ("postgres", "pg"),
        ("bash -o pipefail -c -e postgres", "pg"),
        ("sh -c 'PGDATA=/data/main exec postgres'", "main"),
        ("/usr/lib/postgresql/17/bin/postgres -D/data/other", "other"),
        ("docker-entrypoint.sh postgres -c max_connections=5", "pg"),
        ("docker-entrypoint.sh -c max_connections=5", "pg"),
        ("tini -g -- /unreadable-entrypoint.sh mongod", "db"),
        ("docker-entrypoint.sh gosu postgres pg_ctl start", "pg"),
        ("redis-server --appendonly yes", "."),
    ],
)
def test_a_server_is_found_behind_wrappers(line, directory):
    assert named(command(line)) == guessed(command(line)) == {directory}


@pytest.mark.parametrize(
    ("line", "directory"),
    [
        ("sh /start -c max_connections=5", "main"),
        ("bash --norc -euo pipefail /start", "main"),
        ("tini -g -- /wrapper.sh postgres", "pg"),
        ("docker-entrypoint.sh bash -ec 'sleep 1 && exec docker-entrypoint.sh postgres'", "pg"),
        ("/maria", "sql"),
        ("sh -c 'cd cache; valkey-server --requirepass \"$PASSWORD\"'", "cache"),
    ],
)
def test_a_script_claims_nothing_but_is_read_for_warnings(line, directory):
    assert (named(command(line)), guessed(command(line))) == (set(), {directory})


@pytest.mark.parametrize(
    "line",
    [
        "docker-entrypoint.sh psql -h postgres -U postgres postgres",
        "docker-entrypoint.sh sh -c 'while sleep 60; do gosu postgres pg_dump postgres | gzip; done'",
        "docker-entrypoint.sh bash",
        "docker-entrypoint.sh postgres --version",
        "/backup.sh",
        "/backup.sh postgres",
        "pg_ctl reload",
        "redis-server sentinel.conf --sentinel",
        "postgres -D /data/tmp/test",
        "postgres -D /copy",
        "postgres -D /own",
        "postgres -D /database",
        "sh -c 'postgres -D /data/$HOSTNAME'",
        "/loop.sh",
    ],
)
def test_clients_and_servers_on_private_directories_are_not(line):
    assert guessed(command(line)) == set()
