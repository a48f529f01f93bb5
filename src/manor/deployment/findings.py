"""Decide whether a change goes on after what its checks have found: print it, ask about it or refuse it.

A check is a generator from facts to findings. `Review` takes them one by one, so a notice appears at once, and an error
stops the check. A user at a terminal gets one question about all hazards, below the plan. A script cannot respond, so
it learns of each hazard as early as possible, and `--strict` fails before the build if it can.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterable
from typing import Self

from msgspec import Struct

from manor.config.prompt import is_attended, is_confirmed
from manor.deployment.options import ChangeOptions
from manor.deployment.release import DeployFailed
from manor.findings import Finding, Severity, line_of


class Review(Struct):
    """Acts on the findings of one command. Methods raise DeployFailed unless it may go on."""

    say: Callable[[str], None]
    strict: bool = False
    asks: bool = False
    is_deployment: bool = True
    unconfirmed: list[Finding] = []

    @classmethod
    def of(cls, options: ChangeOptions, say: Callable[[str], None], *, is_deployment: bool = False) -> Self:
        asks = options.may_ask and not options.strict and is_attended()
        return cls(say, options.strict, asks, is_deployment)

    def report(self, findings: Iterable[Finding]) -> None:
        """Act on findings now. Hazards wait only if there will be a question."""
        self.collect(findings)
        if not self.asks:
            self.confirm()

    def collect(self, findings: Iterable[Finding]) -> None:
        """Act on findings, but keep the hazards for `confirm`."""
        for finding in findings:
            match finding.severity:
                case Severity.PASSED | Severity.NOTICE | Severity.WARNING:
                    self.say(line_of(finding))
                case Severity.DIAGNOSTIC:
                    print(finding, file=sys.stderr)
                case Severity.HAZARD:
                    self.unconfirmed.append(finding)
                case Severity.ERROR | Severity.CRITICAL:
                    raise DeployFailed(str(finding)) from None

    def confirm(self, *, may_ask: bool = True) -> None:
        """Print the hazards that were kept, and refuse them, ask about them, or let them pass."""
        hazards, self.unconfirmed = self.unconfirmed, []
        if not hazards:
            return
        for hazard in hazards:
            self.say(line_of(hazard))
        verb = "deploy" if self.is_deployment else "continue"
        refusal = "nothing was deployed" if self.is_deployment else "nothing was changed"
        if self.strict:
            remedy = f"leave it out to {verb} anyway, or to let a dry run show all warnings"
            raise DeployFailed(f"{refusal}, because of --strict; {remedy}")
        if not (self.asks and may_ask):
            return
        with contextlib.suppress(EOFError):
            if is_confirmed(self.say, question=f"{verb.capitalize()} anyway?"):
                return
        raise DeployFailed(refusal)
