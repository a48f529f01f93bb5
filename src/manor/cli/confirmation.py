"""Ask for confirmation before a command deletes or replaces something."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence

from manor.config.errors import ManorError
from manor.config.findings import Finding, Severity, report_findings
from manor.config.prompt import is_confirmed


def confirm(
    effect: str = "", *, refusal: str | None, to_type: str | None = None, error: type[ManorError] = ManorError
) -> None:
    """Ask on a terminal, and raise `error` unless the user agrees. Without one, raise `refusal` if there is one."""
    if not sys.stdin.isatty():
        if refusal is not None:
            raise error(refusal)
        return
    sys.stdout.flush()
    if effect:
        print(effect, file=sys.stderr)
    if not is_confirmed(lambda question: print(question, end=" ", file=sys.stderr, flush=True), to_type=to_type):
        raise error("not confirmed; nothing was changed")


def report_hazards(hazards: Sequence[str], say: Callable[[str], None]) -> str | None:
    """Print hazards whose texts have their remedies, and return the `refusal` for `confirm` if there are any."""
    remedy = "settle the hazard above, or accept it with --yes"
    if len(hazards) > 1:
        remedy = f"settle the {len(hazards)} hazards above, or accept them with --yes"
    return report_findings((Finding(Severity.HAZARD, text, remedy=remedy) for text in hazards), say)
