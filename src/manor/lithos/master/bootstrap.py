"""What a master needs before anything else, and commands too: so it imports little."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Final

from manor.lithos.errors import Fatal
from manor.lithos.formats.master_config import MasterConfig, Places
from manor.lithos.process_config import ConfigError, read_master

PROCESS_NAME: Final = "lithos_tree"
MULTIPROC_DIR: Final = "PROMETHEUS_MULTIPROC_DIR"

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
RESTART_SIGNALS: Final = (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)


def block_signals() -> None:
    """What comes from here on waits, also over an execution: it neither kills nor gets lost."""
    signal.pthread_sigmask(signal.SIG_BLOCK, (*STOP_SIGNALS, *RESTART_SIGNALS))


def read_master_config(path: Path) -> tuple[MasterConfig, Places]:
    """Raises Fatal with file and place."""
    try:
        config = read_master(path).value
    except ConfigError as error:
        raise Fatal(str(error)) from error
    return config, Places.of(config, path)
