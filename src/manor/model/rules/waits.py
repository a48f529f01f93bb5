"""What a role waits for, and whether that time counts against the deadline of its update."""

from __future__ import annotations

from enum import Enum, auto, unique
from typing import Final, NamedTuple


@unique
class WaitKind(Enum):
    """Each value is what follows "waits for"."""

    FINGERPRINT = "a check of the database schemas, which a rollback depends on"
    HEALTH_QUERY = "the health query: {reason}"
    PARTNER_MIGRATIONS = "the migrations of {subject}"
    PARTNER_UPDATE = "the update of {subject}"

    DEPENDENCY = "{subject}, which {detail} needs"
    STOPPED_DEPENDENCY = DEPENDENCY + " but which is stopped (`manor start {role}/{subject}` starts it)"
    EARLIER_JOB = "the end of an earlier {subject} on {detail}"
    EARLIER_JOB_ON_DEAD_NODE = EARLIER_JOB + " (if that node is gone for good: `manor node forget {detail}`)"
    JOB_NODE = "a node that can run {subject}: {reason}"
    JOB = "{subject} to finish on {detail}"

    IMAGE = "the image on {subject}"
    ASSETS = "the assets on {subject}"
    PROTECTION = "the new passwords and allowed addresses on {subject}"
    PREPARATION = "{detail} to prepare the image of {subject}"
    UNMANAGED_NODE = "manor on {detail}, where {subject} runs; it does not respond"
    MAINTENANCE = "{detail}, where {subject} runs, to leave maintenance (`manor node activate {detail}`)"
    DRAINING = "the previous {subject} to finish its requests"
    EXIT = "an earlier {subject} to exit, for up to its `stop_grace_period`"
    START = "{subject} of {detail} to start"
    READINESS = "{subject} of {detail} to become ready"
    STABILITY = "{subject} of {detail} to stay up"
    LOGINS = "the database of {subject} to get its passwords"
    DATA = "{subject} to become ready; no automatic rollback, because {reason}; `manor rollback -p {role}` aborts"
    INGRESS = "the ingress to move domains and ports"

    HOLD = "this step to end at {until}"
    OPERATOR = "somebody to run `manor proceed -p {role}`"
    VERDICT = "a verdict ({reason}), or for somebody to run `manor proceed -p {role}`"
    OLD_INSTANCES = "the end of the old instances at {until}"
    PAUSE = "paused"
    PAUSE_AFTER_FAILURE = "paused: {reason}"

    # These hold up a first version, or a role that has no update.
    FIRST_PARTNER = "the first version of {subject}"
    FIRST_JOB = "{subject}"
    FIRST_JOB_RETRY = "{subject}, which failed: {reason}"
    FIRST_JOB_NODE = "{subject}: {reason}"
    STABILITY_AFTER_CRASH = "{subject} to stay up after a crash"
    OLD_STOP = "the old {subject} to stop"
    TEMPLATE = "template {subject} on {detail}"

    # Only a command that follows a deployment waits for these.
    SILENT_NODES = "manor on {subject}, which does not respond"
    ROUTES = "{subject} to apply the new routes"
    OLD_WORKERS = "the old {subject} to exit"
    BEGINNING = "{subject} to begin"
    PLACEMENT = "a node for {subject}"


class Clock(Enum):
    """What a wait does to the update's deadline."""

    RUNS = auto()

    # The deadline stands still, because the release did not cause this wait.
    SUSPENDED = auto()

    # The wait has an end of its own, or needs none.
    IGNORED = auto()


_CLOCKS: Final = {
    WaitKind.DEPENDENCY: Clock.RUNS,
    WaitKind.STOPPED_DEPENDENCY: Clock.RUNS,
    WaitKind.JOB_NODE: Clock.RUNS,
    WaitKind.PREPARATION: Clock.RUNS,
    WaitKind.EXIT: Clock.RUNS,
    WaitKind.START: Clock.RUNS,
    WaitKind.READINESS: Clock.RUNS,
    WaitKind.STABILITY: Clock.RUNS,
    WaitKind.LOGINS: Clock.RUNS,
    WaitKind.UNMANAGED_NODE: Clock.SUSPENDED,
    WaitKind.MAINTENANCE: Clock.SUSPENDED,
    WaitKind.DRAINING: Clock.SUSPENDED,
}


class Wait(NamedTuple):
    """Something that holds up a role.

    Attributes:
        subject, detail: names of daemons, commands, roles, versions or nodes. With `kind`, they identify the wait.
        until: when it ends, in ms.
        reason: prose, which is only shown.
    """

    kind: WaitKind
    subject: str = ""
    detail: str = ""
    until: int | None = None
    reason: str = ""

    @property
    def clock(self) -> Clock:
        return _CLOCKS.get(self.kind, Clock.IGNORED)

    def describe(self, role: str) -> str:
        seconds = (self.until or 0) // 1000 % 86_400
        until = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02} UTC"
        return self.kind.value.format_map(self._asdict() | {"until": until, "role": role})
