"""Log the errors of the backup daemon's tasks, which must not end it."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator

from manor.config.errors import ManorError


@contextlib.contextmanager
def logging_errors(subject: str) -> Iterator[None]:
    try:
        yield
    except (ManorError, OSError) as error:
        print(f"<3>{subject}: {error}", file=sys.stderr, flush=True)  # priority `err` in the journal
