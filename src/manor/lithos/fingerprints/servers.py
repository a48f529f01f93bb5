"""Take the fingerprint of a database server, with the client and the login of its container."""

from __future__ import annotations

import os
import select
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from manor.host.databases.engines import SERVERS
from manor.host.databases.schema import MIGRATION_TABLES, READ_WITHIN_S, Fingerprint, Unobservable, fingerprint_of
from manor.host.kernel.files import closing_fd
from manor.host.shell import shell_command
from manor.host.shell.statuses import BUSY, NO_SHELL, NOT_EXECUTABLE, UNAVAILABLE
from manor.lithos.instance.container_exec import ANSWER_BYTES_MAX, BLOCK_BYTES, MAIN_ENVIRON, request_exec

_SCRIPTS: Final = {engine.name: engine.schema for engine in SERVERS if engine.schema}
_OUTPUT_BYTES_MAX: Final = 32 << 20


class ServerBusy(Unobservable):
    """The server is changing a schema, or writing for an instance that is not ready."""


def server_fingerprint(files: Path, service: str, engine: str, starting_addresses: Collection[str]) -> Fingerprint:
    """Return the fingerprint of the server in the container with these runtime files. Raises Unobservable."""
    if engine not in _SCRIPTS:
        raise Unobservable(f"manor cannot read the schema of {engine} in {service}")
    command = shell_command(_SCRIPTS[engine], MIGRATION_TABLES, ",".join(sorted(starting_addresses)))
    try:
        status, output = _run_inside(files, command)
    except (OSError, ValueError) as error:
        raise Unobservable(f"{service} did not describe its schema within {READ_WITHIN_S:g} s") from error
    if status == BUSY:
        raise ServerBusy(f"a migration is running in {service}")
    if status in (UNAVAILABLE, NOT_EXECUTABLE, NO_SHELL):
        raise Unobservable(f"{service} has no client, or accepts no login from its variables")
    if status != 0:
        raise Unobservable(f"the schema of {service} cannot be read")
    return fingerprint_of(output)


def _run_inside(files: Path, command: Sequence[str]) -> tuple[int, bytes]:
    """Return the status and the output. Raises OSError, or ValueError if the container stops meanwhile."""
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
            return int(_read_before(connection.fileno(), ANSWER_BYTES_MAX, deadline)), bytes(content)


def _read_before(descriptor: int, size: int, deadline: float) -> bytes:
    poller = select.poll()
    poller.register(descriptor, select.POLLIN)
    left_s = deadline - time.monotonic()
    if left_s <= 0 or not poller.poll(left_s * 1000):
        raise TimeoutError
    return os.read(descriptor, size)
