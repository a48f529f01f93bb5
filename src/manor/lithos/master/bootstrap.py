"""Signal blocking and master config loading: the first steps of every command, with few imports."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Final

from manor.host.lithos_files.master_config import MasterConfig, Places
from manor.lithos.errors import Fatal
from manor.lithos.process_config import ConfigError, read_master
from manor.model.names import is_plain_name

PROCESS_NAME: Final = "lithos_tree"
MULTIPROC_DIR: Final = "PROMETHEUS_MULTIPROC_DIR"

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
RESTART_SIGNALS: Final = (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)


def block_signals() -> None:
    """Block the signals that `signals.py` reads. Call it before any thread starts, so that all inherit the mask."""
    signal.pthread_sigmask(signal.SIG_BLOCK, (*STOP_SIGNALS, *RESTART_SIGNALS, signal.SIGCHLD))


def read_master_config(path: Path) -> tuple[MasterConfig, Places]:
    """Read master.yaml. Raises Fatal."""
    try:
        config = read_master(path).value
    except ConfigError as error:
        raise Fatal(str(error)) from error
    return config, Places.of(config, path)


def require_sandbox(places: Places, name: str) -> None:
    """Raise Fatal unless the name is valid and has a sandbox, its own or the default."""
    if not is_plain_name(name):
        raise Fatal(f"`{name}` cannot be the name of a sandbox; see {places.sandboxes}")
    if not places.effective_sandbox_file(name).exists():
        raise Fatal(f"there is no sandbox `{name}`; make {places.sandbox_file(name)}")
