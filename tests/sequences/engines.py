"""What stores a project's rows: PostgreSQL, Redis, SQLite or a directory of uploads.

Each stores a row as the text `<row-N>`. So rows can be found without a server too: on the disk of a node that is off,
in an unused volume, in an archive or in a dump. Whether the files still make a database shows when they are served.
"""

import contextlib
import http.client
import re
import socket
import sqlite3
import tarfile
from pathlib import Path

from tests.deploy.compose.stand_in_images import files_layer, write_postgres
from tests.lithos.stand_ins.images import unpacked_packages
from tests.sequences.model import LOCAL_ROWS, Engine
from tests.sequences.postgres import Connection
from tests.vagga.oci_images import busybox_layer, layer, write_layout

PROJECT = Path(__file__).with_name("project")
REQUEST_TIMEOUT_S = 10


class Postgres:
    port = 5432
    mount_point = "/var/lib/postgresql/data"
    row_files = ("pg_wal/0*", "base/*/[1-9]????")  # the log first, because rows move from there to the tables
    tracked_files = ()
    backup_command = "pg_dump -U app postgres"
    read_command = ("psql", "-U", "app", "-Atc", "select name from rows", "postgres")

    def write_image(self, place, *more_layers):
        programs = files_layer(unpacked_packages(), "usr/lib/postgresql/*/bin/pg_dump*")
        entry_point = _script_layer("postgres.sh", "usr/local/bin/docker-entrypoint.sh")
        write_postgres(place, programs, entry_point, *more_layers)

    def service(self):
        check = {"test": "pg_isready -h 127.0.0.1 -U app -d postgres", "start_period": "5m", "start_interval": "500ms"}
        return {"environment": {"POSTGRES_USER": "app", "POSTGRES_DB": "postgres"}, "healthcheck": check}

    def client_command(self, host, new_row):
        """Return the command with which another container adds a row."""
        return [
            "psql",
            "-h",
            host,
            "-U",
            "app",
            "-c",
            f"insert into rows values ('<{new_row}>', '<{new_row}>')",
            "postgres",
        ]

    def request(self, address, port, new_row):
        """Add a row, if one is given, and return the text of all. None if that fails."""
        statements = ["create table if not exists rows (name text, spare text)"]
        if new_row:  # twice, because the header of a WAL page may split one
            statements.append(f"insert into rows values ('<{new_row}>', '<{new_row}>')")
        statements.append("select coalesce(string_agg(name, ' '), '') from rows")
        try:
            connected = socket.create_connection((address, port), REQUEST_TIMEOUT_S)
            with contextlib.closing(Connection(connected)) as connection:
                return connection.query(";".join(statements))[0]
        except OSError:
            return None


class WrappedPostgres(Postgres):
    """As in supabase/postgres, no process is named `postgres`, and `-D` names a directory that has only settings."""

    def write_image(self, place):
        tree = unpacked_packages()
        program = next(tree.glob("usr/lib/postgresql/*/bin/postgres"))
        wrapper = program.relative_to(tree)
        wrapped = wrapper.with_name(".postgres-wrapped")
        settings = f"data_directory = '{self.mount_point}'\ninclude '{self.mount_point}/postgresql.conf'\n"
        files = layer(
            (str(wrapped), program.read_bytes(), 0o755, 0),
            (str(wrapper), f'#!/bin/sh\nexec /{wrapped} "$@"\n'.encode(), 0o755, 0),
            ("etc/postgresql/postgresql.conf", settings.encode(), 0o644, 0),
            ("etc/postgresql/pg_hba.conf", b"local all all trust\nhost all all all trust\n", 0o644, 0),
            ("etc/postgresql/pg_ident.conf", b"", 0o644, 0),
        )
        super().write_image(place, files)

    def service(self):
        return super().service() | {"command": "postgres -D /etc/postgresql"}


class Redis:
    """With its default settings. A row is a key, which is too short for a snapshot to compress."""

    port = 6379
    mount_point = "/data"
    row_files = ("dump.rdb",)
    tracked_files = ()
    backup_command = None
    read_command = ("redis-cli", "keys", "*")

    def write_image(self, place):
        programs = files_layer(unpacked_packages(), "usr/bin/redis-server", "usr/bin/redis-cli")
        write_layout(place, [busybox_layer(), programs], Env=["PATH=/usr/bin:/bin"], WorkingDir=self.mount_point)

    def service(self):
        """Its shell forwards no signal."""
        return {"command": ["busybox", "sh", "-c", "redis-server --protected-mode no; echo ended"], "environment": {}}

    def client_command(self, host, new_row):
        return ["redis-cli", "-h", host, "set", f"<{new_row}>", "1"]

    def request(self, address, port, new_row):
        commands = [*([f"SET <{new_row}> 1"] if new_row else []), "KEYS *", "QUIT", ""]
        try:
            with socket.create_connection((address, port), REQUEST_TIMEOUT_S) as server, server.makefile() as replies:
                server.sendall("\r\n".join(commands).encode())
                text = replies.read()
        except OSError:
            return None
        return text if text.startswith("+OK" if new_row else "*") and text.endswith("\n+OK\n") else None


class CgiServer:
    port = 8000
    mount_point = "/data"
    tracked_files = ()
    read_command = ("/www/cgi-bin/rows",)

    def write_image(self, place):
        programs = files_layer(Path("/"), "usr/bin/sqlite3")
        layers = [busybox_layer(), programs, _script_layer(self.script, "www/cgi-bin/rows")]
        write_layout(place, layers, Env=["PATH=/usr/bin:/bin"])

    def service(self):
        """Without `.env`, it stores its rows outside the volume."""
        environment = {"DATA": "${DATA:-/development}"}
        return {"command": f"busybox httpd -f -p {self.port} -h /www", "init": True, "environment": environment}

    def client_command(self, host, new_row):
        return ["busybox", "wget", "-qO-", f"http://{host}:{self.port}/cgi-bin/rows?{new_row}"]

    def request(self, address, port, new_row):
        text = http_get(address, port, f"/cgi-bin/rows?{new_row}")
        return text if text.endswith("end\n") else None


class Sqlite(CgiServer):
    script = "sqlite.sh"
    row_files = ("app.db-wal", "app.db")

    def run_locally(self, directory):
        with contextlib.closing(sqlite3.connect(directory / "app.db")) as database, database:
            database.execute("create table if not exists rows (name text)")
            database.executemany("insert into rows values (?)", [(f"<{row}>",) for row in sorted(LOCAL_ROWS)])


class Uploads(CgiServer):
    script = "uploads.sh"
    row_files = ("row-*",)
    tracked_files = ("draft-1", "draft-2", "draft-3")

    def run_locally(self, directory):
        for row in LOCAL_ROWS:
            (directory / row).write_text(f"<{row}>\n")


ENGINES = {
    Engine.POSTGRES: Postgres(),
    Engine.WRAPPED_POSTGRES: WrappedPostgres(),
    Engine.REDIS: Redis(),
    Engine.SQLITE: Sqlite(),
    Engine.UPLOADS: Uploads(),
}


def _script_layer(name, path):
    return layer((path, (PROJECT / name).read_bytes(), 0o755, 0))


def http_get(address, port, path):
    """Return the body of the response, or nothing if the request fails."""
    connection = http.client.HTTPConnection(address, port, timeout=REQUEST_TIMEOUT_S)
    with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
        connection.request("GET", path)
        return connection.getresponse().read().decode()
    return ""


def find_rows(content):
    return {row.decode() for row in re.findall(rb"<(row-\w+)>", content)}


def find_undeleted(response):
    """Return the files that are present although the service has deleted them."""
    return set(re.findall(r"deleted:(\S+)", response)) & set(re.findall(r"present:(\S+)", response))


def saved_rows(path):
    """Return the rows in an archive or a dump."""
    if not tarfile.is_tarfile(path):
        return find_rows(path.read_bytes())
    with tarfile.open(path) as archive:
        return {row for member in archive if member.isfile() for row in find_rows(archive.extractfile(member).read())}
