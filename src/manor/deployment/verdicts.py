"""Read the history of a role's releases, and report or await the verdict on a new one."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from manor.client.problems import fetch_problems
from manor.config.errors import visible
from manor.delivery.progress import Display
from manor.deployment.release import BuiltRelease, DeployFailed
from manor.deployment.rollout import LEADER_WITHIN_S, ROLLED_BACK_WITHIN_S, is_rolling_back, leader_problem
from manor.http.client import Client, ClientError, NoConnection, Refused
from manor.model.responses import Kind, RoleInfo
from manor.model.verdict import Verdict
from manor.model.versions import UpdateWatch
from manor.model.views.releases import ReleaseInfo
from manor.provision.clusters import Cluster

_POLL_S: Final = 1.0


def fetch_releases(agent: Client, role: str) -> list[ReleaseInfo] | None:
    """Return a role's release history, or None if the role is unknown or the node is too old to keep one."""
    try:
        releases: list[ReleaseInfo] = agent.get(f"/v1/releases/{role}/history", list[ReleaseInfo])
    except Refused as error:
        if error.status != 404:
            raise
        return None
    return releases


def report_verdicts(
    cluster: Cluster,
    agent: Client,
    targets: Mapping[str, str],
    display: Display,
    *,
    wait: bool,
    watch_s: Mapping[str, float] = {},
) -> None:
    """Say which versions are still watched, and with `wait` how that ends. Raises DeployFailed for a bad one.

    `watch_s` says how long to observe a role's first release, which the cluster has nothing to compare with.
    """
    pending = dict(targets)
    announced = set()
    began_at = time.monotonic()
    responded_at = time.monotonic()
    while pending:
        name, version = next(iter(pending.items()))
        try:
            verdict = _fetch_verdict(agent, name, version, thorough=wait)
            failures = _fetch_failures(agent, name) if wait else []
            if wait and verdict is not None:
                _refuse_if_undecided_and_failing(name, verdict, failures)
            is_first = (
                wait and verdict is None and name in watch_s and _is_healthy_first(agent, name, version, failures)
            )
        except ClientError as error:
            if not wait:  # the deployment itself has succeeded
                return
            if time.monotonic() - responded_at > LEADER_WITHIN_S:
                raise DeployFailed(f"{name}: no verdict on {version}: {error}; see `manor releases` later") from error
            time.sleep(_POLL_S)
            agent = cluster.another_agent()
            continue
        responded_at = time.monotonic()
        if is_first:
            if name not in announced:
                announced.add(name)
                display.say(f"{name}: {version} is the first release; observing it for {watch_s[name]:.0f} s")
            if responded_at - began_at < watch_s[name]:
                time.sleep(_POLL_S)
            else:
                display.say(f"{name}: {version} has no crash loop, and no service that fails many requests")
                del pending[name]
            continue
        is_watched = verdict is not None and verdict.outcome == "watching"
        if verdict is not None and is_watched and name not in announced:
            announced.add(name)
            advice = "waiting for the verdict" if wait else "`manor releases` shows the verdict"
            limit = ", but will not roll back by itself" if verdict.only_reports else ""
            display.say(f"{name}: the cluster keeps comparing {version} with {verdict.compared_with}{limit}; {advice}")
        if wait and is_watched:
            time.sleep(_POLL_S)
            continue
        if wait or (verdict is not None and not is_watched):
            display.say(_describe_outcome(name, version, verdict))
        if verdict is not None:
            for failure in failures:
                display.say(f"warning: {visible(failure)}")
        del pending[name]


def watch_seconds(releases: Iterable[BuiltRelease]) -> dict[str, float]:
    """Return how long each role's release is watched. Roles whose watch is off are left out."""
    watches = {
        release.name: msgspec.convert(release.metadata.get("update_watch") or {}, UpdateWatch) for release in releases
    }
    return {name: watch.seconds for name, watch in watches.items() if watch.action != "off"}


def _is_healthy_first(agent: Client, name: str, version: str, problems: list[str]) -> bool:
    """Return whether the version is the role's first release. Raises DeployFailed if it is, and is failing."""
    role = msgspec.convert(agent.get("/v1/roles").get(name) or {}, RoleInfo)
    if role.rollback_to is not None or role.version != version:
        return False
    failures = [f"{service}: {cause}" for service, cause in role.given_up.items()]
    failures += problems
    if failures:
        raise DeployFailed(
            f"{name}: {version} is failing: {visible(failures[0])}\n"
            f"There is no release to go back to. Deploy a fix; `manor logs {name}` shows more."
        )
    return True


def _fetch_failures(agent: Client, name: str) -> list[str]:
    """Return the role's crash loops and failing services.

    Raises NoConnection without a leader, which alone knows them.
    """
    problems = fetch_problems(agent).problems
    if lost := leader_problem(problems):
        raise NoConnection(lost.message)
    kinds = (Kind.CRASH_LOOP, Kind.REQUESTS_FAILING)
    return [problem.message for problem in problems if problem.role == name and problem.kind in kinds]


def _refuse_if_undecided_and_failing(name: str, verdict: Verdict, problems: list[str]) -> None:
    version = verdict.version
    if verdict.unmeasured:
        raise DeployFailed(f"{name}: {version} runs, but metrics were missing to judge it; see `manor status`")
    failures = [verdict.reason or ""] if verdict.hangs else problems
    if failures and verdict.outcome == "inconclusive":
        raise DeployFailed(
            f"{name}: {version} is failing: {visible(failures[0])}\n"
            f"It still runs, because the comparison was inconclusive; see `manor releases {version}`."
        )


def _fetch_verdict(agent: Client, name: str, version: str, *, thorough: bool) -> Verdict | None:
    """Return the verdict on a version, or None.

    Raises DeployFailed if it was rolled back. `thorough` also finds one that a later deployment has displaced.
    """
    role = msgspec.convert(agent.get("/v1/roles").get(name) or {}, RoleInfo)
    if failure := role.failed_versions.get(version):
        deadline = time.monotonic() + ROLLED_BACK_WITHIN_S
        while is_rolling_back(role, version):
            if time.monotonic() > deadline:
                cause = visible(failure.reason or "")
                raise DeployFailed(f"{name}: {version} is being rolled back: {cause}; see `manor status`")
            time.sleep(_POLL_S)
            role = msgspec.convert(agent.get("/v1/roles").get(name) or {}, RoleInfo)
        raise DeployFailed(_rolled_back(name, version, failure.reason))
    if role.verdict is not None and role.verdict.version == version:
        return role.verdict
    if not thorough:
        return None
    if role.version is None and role.title is not None:
        raise DeployFailed(f"{name} was removed before the verdict on {version}")
    if role.version is None:
        raise NoConnection("the node has no schedule")
    return next((release.verdict for release in fetch_releases(agent, name) or () if release.version == version), None)


def _describe_outcome(name: str, version: str, verdict: Verdict | None) -> str:
    """Return the message for a verdict. Raises DeployFailed if the release is worse or was rolled back."""
    if verdict is None:
        return f"{name}: {version} is not being watched, so it gets no verdict"
    evidence = "".join(f"\n    {line}" for line in verdict.evidence)
    match verdict.outcome:
        case "rolled back":
            raise DeployFailed(_rolled_back(name, version, verdict.reason))
        case "worse":
            raise DeployFailed(
                f"{name}: {version} is worse than {verdict.compared_with}: {verdict.reason}\n"
                f"It still runs, because {verdict.kept_because}. "
                f"Deploy a fix, or run `manor rollback -p {name} {verdict.fallback}` if that is safe."
            )
        case "passed":
            return f"{name}: {version} has passed{evidence}"
    return f"warning: {name}: no verdict on {version}: {verdict.reason or 'another release replaced it'}{evidence}"


def _rolled_back(name: str, version: str, reason: str | None) -> str:
    remedy = f"Fix the cause and deploy again; `manor logs {name}` shows more."
    return f"{name}: {version} was rolled back: {visible(reason or '')}\n{remedy}"
