"""Try the logins of another release on a running database, before a deployment or rollback locks its clients out."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from manor.backup import databases, inside
from manor.backup.databases import MYSQL, POSTGRES, Server
from manor.backup.model import LoginTrial, RefusedLogins, Target
from manor.config.errors import ManorError
from manor.lithos.databases.running import running_servers
from manor.lithos.formats.state import Record, RecordStore
from manor.lithos.process_config import Places, read_master, sandbox_of
from manor.lithos.validation.secrets import BadSecret, decrypt_texts, sandbox_keys
from manor.model.schedule_parts import Schedule
from manor.shell import shell_command, shell_script
from manor.shell.statuses import NO_SHELL, UNAVAILABLE
from manor.volumes.engines import LOGIN_VARIABLES

_SCRIPTS: Final = {POSTGRES: "postgres_try_logins", MYSQL: "mysql_try_logins"}
_WITHIN_S: Final = 60.0


def try_logins(master: Path, trial: LoginTrial) -> RefusedLogins:
    """Return which logins the database refuses. Raises ManorError and OSError if that cannot be observed."""
    places = Places.of(read_master(master).value, master)
    try:
        keys = sandbox_keys(sandbox_of(places, trial.sandbox).value, trial.sandbox)
        wanted = decrypt_texts(trial.variables, keys)
    except BadSecret as error:
        raise ManorError(str(error)) from None
    target = Target(trial.sandbox, "", Path(), Schedule(), master)
    containers = [record for record in RecordStore(places.records).read_all()[0] if record.name in trial.instances]
    for container in containers:
        for server in _SCRIPTS:
            if databases.processes(container, server):
                return RefusedLogins(
                    present=_find_refused(target, container, server, None),
                    wanted=_find_refused(target, container, server, wanted),
                    is_postgres=server is POSTGRES,
                )
    if any(map(running_servers, containers)):  # such as a Redis that shares an env file with the database
        return RefusedLogins()
    raise ManorError("its database server is not running")


def _find_refused(target: Target, container: Record, server: Server, variables: Mapping[str, str] | None) -> list[str]:
    """Try the container's own login variables, or these. They go through standard input, which no one else sees."""
    lines = []
    if variables is not None:
        lines = [f"unset {name}" for name in LOGIN_VARIABLES]
        lines += [f"{name}={shlex.quote(variables[name])}" for name in LOGIN_VARIABLES if name in variables]
    words = shell_command(f'eval "$(cat)"{shell_script(_SCRIPTS[server])}', container.address or "127.0.0.1")
    output = inside.OutputHead()
    with open(os.memfd_create("logins"), "wb", buffering=0) as file:
        file.write("\n".join(lines).encode())
        source = Path(f"/proc/self/fd/{file.fileno()}")
        ended = inside.run(target, container, words, source=source, write=output.write, within_s=_WITHIN_S)
    if ended.status in (UNAVAILABLE, NO_SHELL):
        raise ManorError("its image has no client")
    ended.require_success(f"the client of {server.name}")
    return output.content.decode(errors="replace").splitlines()
