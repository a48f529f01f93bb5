"""`lithos_cmd --in`: run a program in a running container. It imports nothing that starts one, which takes long."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from manor.host.kernel.process import find_main_process, is_alive
from manor.host.lithos_files.master_config import Places
from manor.host.lithos_files.state import Record, RecordStore
from manor.lithos.commands.foreground import run_inside
from manor.lithos.commands.overrides import Overrides, find_program
from manor.lithos.errors import Fatal
from manor.lithos.instance.container_exec import MAIN_ENVIRON
from manor.lithos.instance.own_variables import container_sets_variable, read_config_of


def exec_in_instance(places: Places, name: str, command: Sequence[str], overrides: Overrides) -> int:
    """Run a program in a running container, with the environment of its main process."""
    records = (record for record in RecordStore(places.records).read_all()[0] if record.name == name)
    record = next((one for one in records if one.state in ("running", "stopping") and one.init_pid is not None), None)
    if record is None or record.init_pid is None:
        raise Fatal(f"{name} does not run; see lithos_ps")
    # The recorded main PID may be stale after a restart in place.
    main_pid = find_main_process(record.init_pid) if is_alive(record.init_pid, record.init_start_time) else None
    if main_pid is None:
        raise Fatal(f"{name} has no process at this moment; see lithos_ps")
    try:
        environ = Path(f"/proc/{main_pid}/environ").read_bytes().split(b"\0")
        uid = Path(f"/proc/{main_pid}").stat().st_uid
        variables = [os.fsdecode(variable) for variable in environ if variable]
        search_path = _search_path(record, [*overrides.variables, *variables])
        found = find_program(Path(f"/proc/{record.init_pid}/root"), command[0], search_path)
        keeps_home = bool(overrides.user) and container_sets_variable(record, "HOME")
        words = overrides.exec_request(record.init_pid, [found, *command[1:]], keeps_home=keeps_home)
        needs_term = os.isatty(0) and not container_sets_variable(record, "TERM")
        term = [f"TERM={os.environ.get('TERM') or 'xterm'}"] if needs_term else []
        # Servers that set their process title overwrite /proc/PID/environ, so prefer the copy in manor-init.
        variables = [*term, MAIN_ENVIRON, *variables]
        return run_inside(places.files_of(record.id), record.init_pid, uid, words, variables)
    except OSError as error:
        raise Fatal(f"{name}: {error.strerror}; it may have just exited") from error


def _search_path(record: Record, variables: Sequence[str]) -> str:
    """Return the first PATH of `variables`, or else that of the container's config."""
    for variable in variables:
        if variable.startswith("PATH="):
            return variable.removeprefix("PATH=")
    config = read_config_of(record)
    return "" if config is None else config.environ.get("PATH", "")
