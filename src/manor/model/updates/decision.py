"""The one function that decides about a bad release, whatever has found it bad."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from manor.model.release import WatchAction


class Stage(Enum):
    """How far the new release has come."""

    BESIDE_OLD = auto()  # it never became ready, and the old instances still run
    OLD_STOPPED = auto()  # it never became ready, and the old instances were stopped
    STARTED_EMPTY = auto()  # one of its databases has started without its data, and lithos has stopped that
    SERVED = auto()  # it has served, and is clearly worse


class Data(Enum):
    """What is known of the project's data. The first that applies counts."""

    WORKING = auto()  # a migration is making progress
    NO_WAY_BACK = auto()  # the old release is a kept one that never became ready either
    BLOCKED = auto()  # a rollback would take a volume away from a service, or its target is gone
    UNSEEN_START = auto()  # a new instance is still starting on a volume, and work on the data would not be seen
    CHANGED = auto()
    NONE = auto()  # the project has no data
    UNKNOWN = auto()
    UNCHANGED = auto()  # as far as it was compared


class Setting(NamedTuple):
    """`watch` as it is written, and whether `failure_action` is `pause`."""

    watch: WatchAction | None = None
    pauses: bool = False


class Action(Enum):
    WAIT = auto()  # and decide again later
    ROLL_BACK = auto()  # if the old instances still run, that only withdraws the new ones
    KEEP = auto()  # and alert. A fix may replace it
    PAUSE = auto()  # until an operator resumes or undoes the update


def decide(stage: Stage, data: Data, setting: Setting) -> Action:
    """Return what becomes of a bad release. The guarantees and the manual's table come from this function."""
    if stage is Stage.SERVED:
        return _decide_after_serving(data, setting)
    is_forced = setting.watch == "rollback"
    if data is Data.WORKING or (data is Data.UNSEEN_START and not is_forced):
        return Action.WAIT
    if data is Data.NO_WAY_BACK:
        return Action.KEEP
    if data is Data.BLOCKED:
        return Action.PAUSE
    if data is Data.CHANGED and stage is Stage.OLD_STOPPED and not is_forced:
        return Action.KEEP
    # After an empty start there is nothing to inspect, and the service is down until the rollback.
    return Action.PAUSE if setting.pauses and stage is not Stage.STARTED_EMPTY else Action.ROLL_BACK


def _decide_after_serving(data: Data, setting: Setting) -> Action:
    if data in (Data.NO_WAY_BACK, Data.BLOCKED) or setting.watch in ("alert", "off"):
        return Action.KEEP
    if setting.watch == "rollback":
        return Action.WAIT if data is Data.WORKING else Action.ROLL_BACK
    is_allowed = data is Data.NONE or (data is Data.UNCHANGED and setting.watch == "auto")
    return Action.ROLL_BACK if is_allowed and not setting.pauses else Action.KEEP
