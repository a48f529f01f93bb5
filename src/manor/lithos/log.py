"""Logging of lithos itself, to master.log, stderr and syslog: `[2026-03-01T10:29:40Z][WARN] text`."""

from __future__ import annotations

import contextlib
import logging
import os
import sys
import time
from io import TextIOWrapper
from logging.handlers import RotatingFileHandler, SysLogHandler, WatchedFileHandler
from pathlib import Path
from typing import Final

from manor.host.lithos_files.master_config import MasterConfig

log: Final = logging.getLogger("lithos")

FILE: Final = "master.log"
ROTATE_ABOVE_BYTES: Final = 10 * 2**20
KEPT: Final = 5
SYSLOG_SOCKET: Final = "/dev/log"
LEVELS: Final = {"error": 40, "warn": 30, "info": 20, "debug": 10, "trace": 5}


def level_number(name: str) -> int:
    """Return the number of a log level, ignoring case; `warning` means `warn`. Raises KeyError."""
    return LEVELS[name.lower().removesuffix("ing")]


class _BestEffortHandler(logging.Handler):
    """Drops lines that cannot be written, and says so once on stderr."""

    _failed = False

    def handleError(self, record: logging.LogRecord) -> None:
        if not self._failed:
            with contextlib.suppress(OSError):  # stderr may be on the same disk
                os.write(2, os.fsencode(f"lithos: cannot write the log: {sys.exc_info()[1]}\n"))
        self._failed = True

    def format(self, record: logging.LogRecord) -> str:
        return " | ".join(super().format(record).splitlines())


class _OwnFile(_BestEffortHandler, RotatingFileHandler):
    def _open(self) -> TextIOWrapper:
        os.makedirs(os.path.dirname(self.baseFilename), 0o755, exist_ok=True)
        fd = os.open(self.baseFilename, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o640)
        return open(fd, "a", encoding="utf-8", errors="backslashreplace")


class _SharedFile(_BestEffortHandler, WatchedFileHandler):
    """master.log as written by lithos_cmd; the master rotates it."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            super().emit(record)
        except OSError:
            self.handleError(record)


class _Stream(_BestEffortHandler, logging.StreamHandler):  # type: ignore[type-arg]
    pass


class _Syslog(_BestEffortHandler, SysLogHandler):
    def _connect_unixsocket(self, address: str) -> None:
        super()._connect_unixsocket(address)  # type: ignore[misc]
        self.socket.setblocking(False)  # type: ignore[attr-defined]  # a syslog daemon that hangs must not have everybody hang


def open_log(config: MasterConfig, directory: Path, *, level: str | None, to_stderr: bool, is_master: bool) -> None:
    """Configure the handlers of `log`. The file is opened lazily."""
    for number in LEVELS.values():
        logging.addLevelName(number, next(name for name, other in LEVELS.items() if other == number).upper())
    wanted = level_number(level or config.log_level)
    log.setLevel(wanted)
    log.propagate = False
    file = directory / FILE
    if is_master:
        handlers: list[logging.Handler] = [_OwnFile(file, maxBytes=ROTATE_ABOVE_BYTES, backupCount=KEPT, delay=True)]
    else:
        handlers = [_SharedFile(file, encoding="utf-8", delay=True)]
    if to_stderr:
        handlers.append(_Stream())
    place = "[%(filename)s:%(lineno)d]" if wanted <= LEVELS["debug"] else ""
    form = logging.Formatter(f"[%(asctime)s][%(levelname)s]{place} %(message)s", "%Y-%m-%dT%H:%M:%SZ")
    form.converter = time.gmtime
    for handler in handlers:
        handler.setFormatter(form)
    if config.syslog_facility is not None and Path(SYSLOG_SOCKET).exists():
        syslog = _Syslog(SYSLOG_SOCKET, SysLogHandler.facility_names[config.syslog_facility])
        syslog.ident = "lithos: "
        handlers.append(syslog)
    log.handlers = handlers
