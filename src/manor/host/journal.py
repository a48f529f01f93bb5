"""Logging for the services whose standard error goes to the journal."""

import contextlib
import logging
from collections.abc import Iterator
from typing import Final

from manor.config.errors import ManorError

log: Final = logging.getLogger("manor")
_PRIORITIES: Final = {logging.CRITICAL: 2, logging.ERROR: 3, logging.WARNING: 4, logging.INFO: 6}


class _JournalFormatter(logging.Formatter):
    """Starts each line with its syslog priority, as in sd-daemon(3)."""

    def format(self, record: logging.LogRecord) -> str:
        return "\n".join(f"<{_PRIORITIES.get(record.levelno, 7)}>{line}" for line in super().format(record).split("\n"))


def log_to_journal() -> None:
    handler = logging.StreamHandler()
    handler.setFormatter(_JournalFormatter())
    logging.basicConfig(level=logging.INFO, handlers=[handler])


@contextlib.contextmanager
def logging_errors(subject: str) -> Iterator[None]:
    """Log the expected errors of a task that must not end its service."""
    try:
        yield
    except (ManorError, OSError) as error:
        log.error("%s: %s", subject, error)
