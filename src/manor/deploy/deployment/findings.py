"""Decide whether a change goes on after what its checks have found: print it, ask about it or refuse it.

A check is a generator from facts to findings. `Review` takes them one by one, so a notice appears at once, and an error
stops the check. Hazards are kept, so that the user sees them together. A user at a terminal gets one question about all
of them, below the plan. Where nobody can respond, they are refused, and before the build if they are known by then.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import Self

from msgspec import Struct

from manor.config.findings import Finding, Severity, line_of
from manor.config.prompt import is_attended, is_confirmed
from manor.deploy.deployment.options import ChangeOptions
from manor.deploy.deployment.release import DeployFailed


class Review(Struct):
    """Acts on the findings of one command. Methods raise DeployFailed unless it may go on."""

    say: Callable[[str], None]
    # None stands for a command that has no `--yes`, and never asks.
    options: ChangeOptions | None = None
    is_deployment: bool = True
    unconfirmed: list[Finding] = []
    # Other findings may follow from this hazard, such as a forgotten file. Their remedies would then do harm.
    cause: Finding | None = None

    @classmethod
    def of(cls, options: ChangeOptions, say: Callable[[str], None], *, is_deployment: bool = False) -> Self:
        return cls(say, options, is_deployment)

    @property
    def asks(self) -> bool:
        return self.options is not None and self.options.may_ask and is_attended()

    def report(self, findings: Iterable[Finding]) -> None:
        """Act on findings, but keep the hazards for `confirm`."""
        for finding in findings:
            match finding.severity:
                case Severity.PASSED | Severity.NOTICE | Severity.WARNING:
                    self.say(line_of(finding))
                case Severity.HAZARD:
                    self.unconfirmed.append(finding)
                case Severity.ERROR | Severity.CRITICAL:
                    self._refuse_for_cause([*self.unconfirmed, finding])
                    # A hazard may be the error's cause.
                    self.show_hazards()
                    raise DeployFailed(str(finding)) from None

    def show_hazards(self) -> int:
        """Print the hazards that were kept, and return their number. Call it only if nothing is going to change."""
        hazards = list(dict.fromkeys(filter(None, [self.cause, *self.unconfirmed])))
        self.cause, self.unconfirmed = None, []
        for hazard in hazards:
            self.say(line_of(hazard))
        return len(hazards)

    def confirm_before_build(self) -> None:
        """Decide about the hazards so far, unless they wait for the plan of a dry run or for a question."""
        if not (self.asks or (self.options is not None and self.options.dry_run)):
            self.confirm()

    def confirm(self, *, may_ask: bool = True) -> None:
        """Print the hazards that were kept, and refuse them unless the user accepts them."""
        if not self.unconfirmed:
            return
        if not self.asks:
            self._refuse_for_cause(self.unconfirmed)
        count = self.show_hazards()
        if self.options is not None and self.options.yes:
            return
        hazards, them = ("hazard", "it") if count == 1 else (f"{count} hazards", "them")
        if self.options is None:
            raise DeployFailed(f"settle the {hazards} above first")
        refusal = "nothing was deployed" if self.is_deployment else "nothing was changed"
        if not self.asks:
            flag = "`manor deploy --yes`" if self.is_deployment else "--yes"
            raise DeployFailed(f"{refusal}; settle the {hazards} above, or accept {them} this once with {flag}")
        if not may_ask:
            return
        with contextlib.suppress(EOFError):
            if is_confirmed(self.say, question=f"{'Deploy' if self.is_deployment else 'Continue'} anyway?"):
                return
        raise DeployFailed(refusal)

    def _refuse_for_cause(self, findings: Iterable[Finding]) -> None:
        """Report only the suspected cause of these findings, unless the user has accepted it."""
        if self.cause is None or self.options is None or self.options.yes or set(findings) <= {self.cause}:
            return
        self.say(line_of(self.cause))
        remedy = "if it is intended, `manor deploy --dry-run --yes` shows them"
        raise DeployFailed(f"nothing was deployed; settle the hazard above, which may cause other findings; {remedy}")
