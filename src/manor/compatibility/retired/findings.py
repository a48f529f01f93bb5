"""The released kinds of finding. The checks return `manor.findings.Finding`, which gets their members from here."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Any

import msgspec

from manor import findings as current
from manor.config.errors import ManorError
from manor.findings import Severity, _with_remedy


class Verdict(Enum):
    GOOD = "ok"
    LACKING = "lacking"
    WARNING = "warning"


class _AlsoCurrent(type):
    """Counts a current finding as an instance of the released class."""

    def __instancecheck__(cls, instance: object) -> bool:
        if isinstance(instance, current.Finding):
            return cls is not Outage or instance.severity is Severity.CRITICAL
        return super().__instancecheck__(instance)


@dataclasses.dataclass(frozen=True, eq=False)
class Finding(metaclass=_AlsoCurrent):
    """A finding of `manor doctor`. It also reads as a current one, so a program may add checks of its own."""

    what: str
    verdict: Verdict
    text: str

    def __eq__(self, other: Any) -> bool:
        return isinstance(other, Finding) and dataclasses.astuple(self) == (other.what, other.verdict, other.text)

    def __hash__(self) -> int:
        return hash(dataclasses.astuple(self))

    def __getattr__(self, name: str) -> Any:
        if name not in ("severity", "message", "at", "remedy", "is_failure"):
            raise AttributeError(name)
        severity = {"ok": Severity.PASSED, "lacking": Severity.ERROR}.get(self.label) or Severity[self.label.upper()]
        return getattr(current.Finding(severity, self.text, self.what), name)

    @property
    def label(self) -> str:
        return self.verdict.value


class Outage(Finding):
    def __init__(self, what: str, text: str) -> None:
        super().__init__(what, Verdict.LACKING, text)

    @property
    def label(self) -> str:
        return "critical"


def _verdict(self: current.Finding) -> Verdict:
    if self.severity is Severity.PASSED:
        return Verdict.GOOD
    return Verdict.LACKING if self.is_failure else Verdict.WARNING


def _refusal(self: current.Finding) -> str | None:
    """Only the findings of `manor doctor` have a subject, and those refuse nothing."""
    return self.remedy if self.at is None and self.severity in (Severity.ERROR, Severity.HAZARD) else None


class _DoctorsFields:
    """Lets `dataclasses.asdict` read a current finding as one of `manor doctor`."""

    def __get__(self, instance: object, owner: type) -> dict[str, Any]:
        return Finding.__dataclass_fields__


what = property(lambda self: self.at)
verdict = property(_verdict)
label = property(lambda self: "critical" if self.severity is Severity.CRITICAL else _verdict(self).value)
text = property(lambda self: _with_remedy(self) if _refusal(self) is None else self.message)
is_warning = property(lambda self: self.severity in (Severity.WARNING, Severity.HAZARD))
refusal = property(_refusal)
yields_to_consent = property(lambda self: self.severity is Severity.HAZARD)
needs_consent = yields_to_consent
dataclass_fields = _DoctorsFields()


@dataclasses.dataclass(frozen=True, slots=True)
class Risk:
    """A consequence of forgetting a node."""

    text: str
    needs_consent: bool


class _Premises:
    class Finding(msgspec.Struct, frozen=True):
        """A finding of `manor.volume_operations`."""

        text: str
        is_warning: bool = False
        refusal: str | None = None
        yields_to_consent: bool = False


class _Vagga:
    class Finding(msgspec.Struct, frozen=True):
        """A finding of `vagga _doctor`."""

        what: str
        works: bool
        remedy: str = ""


PremiseFinding = _Premises.Finding
VaggaFinding = _Vagga.Finding


def report_findings(
    findings: Iterable[Any], say: Callable[[str], None], error: type[ManorError] = ManorError
) -> str | None:
    """Call the current function, with the released findings of `manor.volume_operations` converted."""
    converted = (_as_finding(one) if isinstance(one, _Premises.Finding) else one for one in findings)
    return current.report_findings(converted, say, error)


def _as_finding(old: _Premises.Finding) -> current.Finding:
    if old.refusal is None:
        return current.Finding(Severity.WARNING if old.is_warning else Severity.NOTICE, old.text)
    return current.Finding(Severity.HAZARD if old.yields_to_consent else Severity.ERROR, old.text, remedy=old.refusal)
