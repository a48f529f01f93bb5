"""React to the hazards of a change: warn, refuse, or ask the user."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from enum import Enum, auto

from manor.config.prompt import is_attended, is_confirmed
from manor.deployment.release import DeployFailed


class OnHazard(Enum):
    ASK = auto()
    ASK_LATER = auto()  # together with the hazards of the plan
    WARN = auto()
    REFUSE = auto()


def choose_reaction(*, strict: bool, may_ask: bool) -> OnHazard:
    if strict:
        return OnHazard.REFUSE
    return OnHazard.ASK if may_ask and is_attended() else OnHazard.WARN


def confirm_hazards(found: list[str], reaction: OnHazard, say: Callable[[str], None], *, is_deployment: bool) -> None:
    """Warn of the hazards. Raises DeployFailed unless the change may go on."""
    for hazard in found:
        say(f"warning: {hazard}")
    if not found or reaction is OnHazard.WARN:
        return
    verb = "deploy" if is_deployment else "continue"
    refusal = "nothing was deployed" if is_deployment else "nothing was changed"
    if reaction is OnHazard.REFUSE:
        remedy = f"leave it out to {verb} anyway, or to let a dry run show all warnings"
        raise DeployFailed(f"{refusal}, because of --strict; {remedy}")
    with contextlib.suppress(EOFError):
        if is_confirmed(say, question=f"{verb.capitalize()} anyway?"):
            return
    raise DeployFailed(refusal)
