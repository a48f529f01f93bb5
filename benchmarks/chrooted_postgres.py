"""Debian's PostgreSQL in a chroot, for a benchmark without containers. It listens only on a socket in there."""

from __future__ import annotations

import contextlib
import io
import os
import subprocess
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.deploy.compose.stand_in_images import files_layer
from tests.lithos.stand_ins.images import unpacked_packages
from tests.vagga.oci_images import busybox_layer, layer

_OWNER = 999, 998  # the user `app` of `busybox_layer`
_PROGRAMS = ("postgres", "initdb", "pg_ctl", "psql", "pgbench")
_MODULES = ("plpgsql.so", "dict_snowball.so")


def install_postgres(root: Path) -> None:
    files = [
        f"usr/lib/postgresql/*/{name}" for name in (*map("bin/{}".format, _PROGRAMS), *map("lib/{}".format, _MODULES))
    ]
    postgres = files_layer(unpacked_packages(), *files, "usr/share/postgresql", "usr/share/zoneinfo/UTC")
    for content in (busybox_layer(), postgres, layer(("tmp/", b"", 0o1777, 0), ("dev/null", b"", 0o666, 0))):
        with tarfile.open(fileobj=io.BytesIO(content)) as archive:
            archive.extractall(root, filter="fully_trusted")


@dataclass(frozen=True)
class Postgres:
    root: Path
    directory: Path  # of the data, below `root`

    def initialize(self) -> None:
        self.directory.mkdir()
        os.chown(self.directory, *_OWNER)
        self.run("initdb", "--no-sync", "--auth=trust")

    def run(self, program: str, *words: str) -> str:
        (path,) = self.root.glob(f"usr/lib/postgresql/*/bin/{program}")
        command = ["chroot", "--userspec={}:{}".format(*_OWNER), self.root, self._inside(path), *words]
        settings = {"PGDATA": self._inside(self.directory), "PGHOST": "/tmp", "PGDATABASE": "postgres"}
        done = subprocess.run(command, env=settings | {"PATH": "/usr/sbin:/usr/bin"}, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(f"{program} has failed: {done.stderr}")
        return done.stdout

    def sql(self, statement: str) -> str:
        return self.run("psql", "-Atc", statement).strip()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        settings = "-c listen_addresses= -k /tmp -c fsync=off -c wal_keep_size=1GB"
        self.run("pg_ctl", "start", "--timeout=600", "--log=/tmp/log", "-o", settings)
        try:
            yield
        finally:
            self.run("pg_ctl", "stop", "--mode=immediate")

    def _inside(self, path: Path) -> str:
        return f"/{path.relative_to(self.root)}"
