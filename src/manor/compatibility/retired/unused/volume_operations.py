"""Released names of `manor.volume_operations` that manor no longer uses."""

from __future__ import annotations

from collections.abc import Callable

from manor.volume_operations.access import VolumeAccess
from manor.volume_operations.remove import RemovalPlan, run_removals


def run_removal(access: VolumeAccess, plan: RemovalPlan, report: Callable[[str], None]) -> None:
    """Carry out one plan, as `manor volumes remove --yes` does. Raises ManorError."""
    run_removals(access, [plan], report, is_forced=True)
