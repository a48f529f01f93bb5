"""Say what a command has found before it asks its question, and refuse if that contradicts its premise."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from manor.config.errors import ManorError, visible
from manor.volume_operations.premises import Finding


def report_findings(
    findings: Iterable[Finding], say: Callable[[str], None], error: type[ManorError] = ManorError
) -> str | None:
    """Print the findings, and raise `error` at a contradiction.

    Return the refusal for a script without `--yes` if the operator may overrule the only contradictions; else None.
    """
    contradictions = []
    for finding in findings:
        say(visible(f"warning: {finding.text}" if finding.is_warning else finding.text))
        if finding.refusal is not None:
            contradictions.append(finding)
    if not contradictions:
        return None
    decisive = min(contradictions, key=lambda finding: finding.yields_to_consent)
    refusal = f"nothing was changed; {decisive.refusal}"
    if not decisive.yields_to_consent:
        raise error(refusal)
    return refusal
