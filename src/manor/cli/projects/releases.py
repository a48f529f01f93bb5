"""`manor releases`: list a project's releases, with where each came from, what it changed and what became of it."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from typing import Final

from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError, shortened, visible
from manor.deploy.client.conditions.verdict import fetch_releases
from manor.deploy.client.snapshot import ClusterView
from manor.model.verdict import Verdict
from manor.model.views.releases import ReleaseInfo

SUBJECT_MAX: Final = 40
_REASON_MAX: Final = 100
_CHANGES_MAX: Final = 3
_HEADER: Final = ("VERSION", "DEPLOYED", "COMMIT", "BY", "RESULT", "WATCH", "CHANGES")


def _arguments(parser: Parser) -> None:
    parser.add_argument("version", metavar="VERSION", nargs="?", help="show this one's changes and evidence in full")


def _time(moment_ms: int) -> str:
    return f"{datetime.fromtimestamp(moment_ms // 1000).astimezone():%Y-%m-%d %H:%M}"


def _outcome(verdict: Verdict) -> str:
    return "ended by the next release" if verdict.outcome == "superseded" else verdict.outcome


def _row(release: ReleaseInfo) -> tuple[str, ...]:
    result = f"{release.result} ({shortened(release.reason, _REASON_MAX)})" if release.reason else release.result
    if release.result == "replaced" and not release.kept:
        result += ", no longer kept"
    changes = [str(change) for change in release.changes or ()]
    if len(changes) > _CHANGES_MAX:
        changes[_CHANGES_MAX:] = [f"{len(changes) - _CHANGES_MAX} more"]
    outcome = result, _outcome(release.verdict) if release.verdict else "-", ", ".join(changes) or "-"
    origin = release.origin
    if origin is None:
        return release.version, "-", "-", "-", *outcome
    commit = (
        f"{origin.commit[:8]}{'+' * origin.dirty} {shortened(origin.subject or '', SUBJECT_MAX)}"
        if origin.commit
        else "-"
    )
    return release.version, _time(origin.deployed_at), commit, origin.deployer, *outcome


def _describe_history(release: ReleaseInfo) -> Iterator[str]:
    for period in release.periods:
        since = _time(period.since)
        yield f"running since {since}" if period.until is None else f"ran from {since} to {_time(period.until)}"
    if release.changes:
        yield f"changes since {release.follows}:" if release.follows else "changes:"
        yield from (f"  {change}" for change in release.changes)


def _describe_verdict(verdict: Verdict) -> Iterator[str]:
    until = f" until {_time(verdict.until)}" if verdict.outcome == "watching" and verdict.until else ""
    reason = f"; {verdict.reason}" if verdict.reason else ""
    yield f"{verdict.version} compared with {verdict.compared_with}: {_outcome(verdict)}{until}{reason}"
    yield from (f"  {evidence}" for evidence in verdict.evidence)
    if verdict.kept_because:
        yield f"  it was not rolled back, because {verdict.kept_because}"


def _fetch(context: Context) -> list[ReleaseInfo]:
    project = context.project.name
    # This raises for a project that is not deployed.
    ClusterView.fetch(context.agent).project(project)
    return fetch_releases(context.agent, project)


def _run(context: Context) -> None:
    version = context.options.version
    releases = [release for release in _fetch(context) if version in (None, release.version)]
    if version is not None and not releases:
        raise ManorError(f"{context.project.name} has no release {version}; `manor releases` lists them")
    context.print_listing(releases, _HEADER, list(map(_row, releases)))
    details = [] if version is None else list(_describe_history(releases[0]))
    verdict = next((release.verdict for release in releases if release.verdict), None)
    if verdict:
        details += _describe_verdict(verdict)
    if details and not context.options.json:
        print("", *map(visible, details), sep="\n")


main = Command(
    "releases",
    "List this project's releases, newest first, and the evidence for the latest verdict.",
    _run,
    _arguments,
    project=True,
    json="print JSON instead of a table",
    epilog="A `+` after a commit means that there were uncommitted changes.",
)
