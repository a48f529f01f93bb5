"""What an update waits for, and whether that time counts against its deadline."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple


class WaitKind(Enum):
    """Each value is what follows "waits for"."""

    FINGERPRINT = "a check of the database schemas, which a rollback depends on"
    HEALTH_QUERY = "the health query: {detail}"
    PARTNER_MIGRATIONS = "the migrations of {subject}"
    PARTNER_UPDATE = "the update of {subject}"

    DEPENDENCY = "{subject}, which {detail} needs"
    STOPPED_DEPENDENCY = DEPENDENCY + " but which is stopped (`manor start {role}/{subject}` starts it)"
    EARLIER_JOB = "{detail}"
    JOB_NODE = "a node that can run {subject}: {detail}"
    JOB = "{subject} to finish on {detail}"

    IMAGE = "the image on {subject}"
    ASSETS = "the assets on {subject}"
    PROTECTION = "the new passwords and allowed addresses on {subject}"
    PREPARATION = "{detail} to prepare the image of {subject}"
    UNMANAGED_NODE = "manor on {detail}, where {subject} runs; it does not respond"
    DRAINING = "the previous {subject} to finish its requests"
    EXIT = "an earlier {subject} to exit, for up to its `stop_grace_period`"
    START = "{subject} of {detail} to start"
    READINESS = "{subject} of {detail} to become ready"
    STABILITY = "{subject} of {detail} to stay up"
    DATA = "{subject} to become ready; no automatic rollback, because {detail}; `manor rollback -p {role}` aborts"
    INGRESS = "the ingress to move domains and ports"

    HOLD = "this step to end at {until}"
    OPERATOR = "somebody to run `manor proceed -p {role}`"
    VERDICT = "a verdict ({detail}), or for somebody to run `manor proceed -p {role}`"
    OLD_INSTANCES = "the end of the old instances at {until}"


class Clock(Enum):
    """What a wait does to the update's deadline."""

    RUNS = auto()
    SUSPENDED = auto()  # the wait says nothing against the release
    IGNORED = auto()  # the wait has an end of its own, or needs none


_CLOCKS: Final = {
    WaitKind.DEPENDENCY: Clock.RUNS,
    WaitKind.STOPPED_DEPENDENCY: Clock.RUNS,
    WaitKind.JOB_NODE: Clock.RUNS,
    WaitKind.PREPARATION: Clock.RUNS,
    WaitKind.EXIT: Clock.RUNS,
    WaitKind.START: Clock.RUNS,
    WaitKind.READINESS: Clock.RUNS,
    WaitKind.STABILITY: Clock.RUNS,
    WaitKind.UNMANAGED_NODE: Clock.SUSPENDED,
    WaitKind.DRAINING: Clock.SUSPENDED,
}


class Wait(NamedTuple):
    """Something that holds up an update. `subject` is a daemon, command, role or node, and `until` its end in ms."""

    kind: WaitKind
    subject: str = ""
    detail: str = ""
    until: int | None = None

    @property
    def clock(self) -> Clock:
        return _CLOCKS.get(self.kind, Clock.IGNORED)

    def describe(self, role: str) -> str:
        seconds = (self.until or 0) // 1000 % 86_400
        until = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02} UTC"
        return self.kind.value.format(subject=self.subject, detail=self.detail, until=until, role=role)
