"""Take the fingerprint of a PostgreSQL, MariaDB or MySQL server, with the client and the login of its container."""

from __future__ import annotations

import os
import select
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from manor.kernel.files import closing_fd
from manor.lithos.fingerprints.schema import MIGRATION_TABLES, READ_WITHIN_S, Fingerprint, Unobservable, fingerprint_of
from manor.lithos.instance.container_exec import ANSWER_BYTES_MAX, BLOCK_BYTES, MAIN_ENVIRON, request_exec
from manor.shell import shell_command, shell_script
from manor.shell.statuses import BUSY, NO_SHELL, NOT_EXECUTABLE, UNAVAILABLE
from manor.volumes.engines import MYSQL, POSTGRES

_SCRIPTS: Final = {POSTGRES.name: "postgres_schema", MYSQL.name: "mysql_schema"}
_OUTPUT_BYTES_MAX: Final = 32 << 20


class ServerBusy(Unobservable):
    """The server is changing a schema, or writing for an instance that is not ready."""


class _Output(NamedTuple):
    status: int
    content: bytes


def _read_fingerprint(service: str, output: _Output) -> Fingerprint:
    """Return the fingerprint in a script's output. Raises Unobservable."""
    if output.status == BUSY:
        raise ServerBusy(f"a migration is running in {service}")
    if output.status in (UNAVAILABLE, NOT_EXECUTABLE, NO_SHELL):
        raise Unobservable(f"{service} has no client, or accepts no login from its variables")
    if output.status != 0:
        raise Unobservable(f"the schema of {service} cannot be read")
    return fingerprint_of(output.content)


def server_fingerprint(files: Path, service: str, engine: str, starting_addresses: Collection[str]) -> Fingerprint:
    """Return the fingerprint of the server in the container with these runtime files. Raises Unobservable."""
    if engine not in _SCRIPTS:
        raise Unobservable(f"manor cannot read the schema of {engine} in {service}")
    command = shell_command(shell_script(_SCRIPTS[engine]), MIGRATION_TABLES, ",".join(sorted(starting_addresses)))
    try:
        output = _run_inside(files, command)
    except (OSError, ValueError) as error:
        raise Unobservable(f"{service} did not describe its schema within {READ_WITHIN_S:g} s") from error
    return _read_fingerprint(service, output)


def _run_inside(files: Path, command: Sequence[str]) -> _Output:
    """Raises OSError, or ValueError if the container stops meanwhile."""
    deadline = time.monotonic() + READ_WITHIN_S
    content = bytearray()
    reader, writer = os.pipe()
    with closing_fd(reader):
        with closing_fd(writer), closing_fd(os.open(os.devnull, os.O_RDWR)) as null:
            connection = request_exec(files, command, [MAIN_ENVIRON], (null, writer, null))
        with connection:
            while block := _read_before(reader, BLOCK_BYTES, deadline):
                content += block
                if len(content) > _OUTPUT_BYTES_MAX:
                    raise ValueError("too much output")
            return _Output(int(_read_before(connection.fileno(), ANSWER_BYTES_MAX, deadline)), bytes(content))


def _read_before(descriptor: int, size: int, deadline: float) -> bytes:
    poller = select.poll()
    poller.register(descriptor, select.POLLIN)
    left_s = deadline - time.monotonic()
    if left_s <= 0 or not poller.poll(left_s * 1000):
        raise TimeoutError
    return os.read(descriptor, size)
