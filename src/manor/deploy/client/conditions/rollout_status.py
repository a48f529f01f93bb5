"""How far a project is on its way to a version, by the scheduler's own account. It needs no history."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import UNSET, Struct

from manor.model.responses import Kind, Phase, Problem, RoleInfo

BLOCKING: Final = (Kind.ROLE_FROZEN, Kind.RENDER_FAILED, Kind.UNPLACEABLE, Kind.CRASH_LOOP)  # shown while waiting
PROBLEMS_MAX: Final = 10


class Progress(Struct, frozen=True):
    text: str
    percent: int | None = None
    done: bool = False
    failure: str | None = None


def summarize(role: RoleInfo, version: str, problems: Sequence[Problem] = (), *, project: str = "") -> Progress:
    """Return how far a role is on its way to `version`, in the scheduler's words."""
    if failure := _find_failure(role, version, f" -p {project}" if project else ""):
        return failure
    causes = [_cause(problem) for problem in problems if problem.kind in BLOCKING]
    causes += [f"{node}: {error}" for node, error in role.failed.items()]
    trouble = f"; {causes[0]}" if causes else ""
    if update := role.update:
        waits = f", waits for {update.waits_for}" if update.waits_for else ""
        percent = int(update.percent) if isinstance(update.percent, int | float) else None
        return Progress(f"{describe_step(update.step, version)}{waits}{trouble}", percent)
    if role.version != version:
        return Progress(f"waits for {version} to begin{trouble}")
    missing = "".join(f"; `{daemon}` is declared, but {why}" for daemon, why in role.missing_daemons.items())
    if role.waits_for:
        return Progress(f"waits for {role.waits_for}{trouble}")
    if missing and not role.wanted:
        return Progress("nothing to run", failure=f"nothing runs{missing}")
    # An instance in a crash loop may be ready between two crashes.
    is_crashing = any(problem.kind == Kind.CRASH_LOOP for problem in problems)
    if role.ready < role.wanted or is_crashing or (not role.wanted and role.rollback_to is UNSET):
        return Progress(f"{role.ready} of {role.wanted} ready{trouble}", 100 * role.ready // max(1, role.wanted))
    if not role.wanted and any(job.schedule for job in role.jobs.values()):
        return Progress(f"{version}, only scheduled jobs", 100, done=True)
    completed = f" ({role.completed} completed)" if role.completed else ""
    return Progress(f"{version}, {role.ready} of {role.wanted} ready{completed}{missing}", 100, done=True)


def describe_step(step: str | None, version: str) -> str:
    """Put an update's `step` into words. The API gives it as `run JOB` or `share PERCENT`."""
    match (step or "").split():
        case [] | ["share", "100%"]:
            return f"updating to {version}"
        case ["share", share]:
            return f"updating {share} of the instances to {version}"
        case ["run", job]:
            return f"running {job} for {version}"
    return f"{step} to {version}"  # that of a custom scheduler


def _find_failure(role: RoleInfo, version: str, option: str) -> Progress | None:
    update = role.update
    failed = role.failed_versions.get(version)
    if failed or is_rolling_back(role, version):
        reason = (failed.reason if failed else update and update.reason) or "at an operator's request"
        return Progress("rolled back", failure=f"{version} was rolled back: {reason}")
    if update and update.paused and role.verdict and (role.verdict.version, role.verdict.outcome) == (version, "worse"):
        remedy = f"`manor rollback{option}` undoes it"
        return Progress("paused", failure=f"{version} was paused: {role.verdict.reason}; {remedy}")
    if update and update.is_paused_by_failure and update.to == version:
        return Progress("paused", failure=f"{version} was paused: {update.reason}; see `manor status`")
    if update and update.to == version and isinstance(update.overdue, str) and update.overdue in role.given_up:
        return Progress("failed", failure=f"{version} does not serve: {update.overdue} {role.given_up[update.overdue]}")
    if why := role.bad_versions.get(version):
        return Progress("refused", failure=f"{version} cannot be used: {why}")
    if update is None and role.version == version and role.given_up:
        daemon, error = min(role.given_up.items())
        return Progress("failed", failure=f"`{daemon}` {error}")
    return None


def is_rolling_back(role: RoleInfo, version: str) -> bool:
    """Return whether the update to a version is being undone, or the role is leaving it because it has failed."""
    update = role.update
    if update is None:
        return False
    if update.phase is Phase.REVERTING:
        return update.from_ != version
    return update.from_ == version and version in role.failed_versions


def format_problems(role: RoleInfo, name: str | None, problems: Sequence[Problem]) -> str:
    """Return what the role waits for and the cluster's problems with it, as indented lines for an error."""
    found = [f"waits for {role.waits_for}"] if role.waits_for else []
    own = [problem for problem in problems if problem.role == name]
    crashing = {problem.subject for problem in own if problem.kind == Kind.CRASH_LOOP}
    for problem in problems:
        is_symptom = problem.kind == Kind.NOT_READY and problem.subject in crashing
        if problem.role == name and problem.kind == Kind.CRASH_LOOP:
            # Its remedy is to read the output, which follows.
            found.append(problem.message.removeprefix(f"{name}: "))
        elif (problem.role == name and not is_symptom) or (problem.role is None and problem.severity == "critical"):
            found.append(f"{problem.message}; {problem.remedy}")
    return "".join(f"\n    {text}" for text in found[:PROBLEMS_MAX])


def _cause(problem: Problem) -> str:
    """Return a problem in words that stay the same while it lasts. A crash loop's own message counts the restarts."""
    if problem.kind == Kind.CRASH_LOOP and problem.subject:
        return f"{problem.subject} is in a crash loop"
    return problem.message.removeprefix(f"{problem.role}: ")
