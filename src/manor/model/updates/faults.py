"""What a detector can hold against a release. It changes nothing; `decision.py` says what follows."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple


class FaultKind(Enum):
    # These end the wait for a new instance.
    CRASH = auto()
    BROKEN = auto()  # it runs, but cannot become ready
    EMPTY_START = auto()  # a database has started without its data
    FAILED_JOB = auto()

    # With these, it may still come up.
    PRIVATE_PORT = auto()  # it listens elsewhere, as an image's temporary server does during an upgrade
    LATE = auto()
    LONG_PAUSE = auto()


class Fault(NamedTuple):
    """Evidence against an update.

    Attributes:
        subject: the daemon or command. It is empty if the evidence does not tell.
        text: what the user reads after the subject.
        due_ts: when it counts. A late start is announced before its deadline.
    """

    kind: FaultKind
    subject: str
    text: str
    due_ts: int = 0

    @property
    def is_final(self) -> bool:
        return self.kind not in (FaultKind.PRIVATE_PORT, FaultKind.LATE, FaultKind.LONG_PAUSE)

    def __str__(self) -> str:
        return f"{self.subject} {self.text}" if self.subject else self.text
