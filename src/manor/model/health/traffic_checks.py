"""Problems that real traffic shows: a service that hangs or fails requests, and a worse release that still runs."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from manor.model.health.role_checks import can_roll_back, logs_command
from manor.model.health.snapshot import HealthSnapshot
from manor.model.health.usage import EARLIER_OFFSET_S
from manor.model.ingress.hangs import HUNG, STALLED
from manor.model.responses import InstanceInfo, Kind, Problem, RoleInfo

_FAILURES_MIN: Final = 10
_SHARE_WARNING: Final = 0.05
_SHARE_CRITICAL: Final = 0.25
_SHARE_ALL: Final = 0.95  # the results of two queries differ slightly


class _Symptom(NamedTuple):
    text: str
    is_critical: bool


_HANG: Final = _Symptom("hangs: it accepts requests, but does not respond", is_critical=True)
_REFUSAL: Final = _Symptom("has refused every request with a 4xx status since the last release", is_critical=True)


def check_traffic(snapshot: HealthSnapshot) -> Iterator[Problem]:
    symptoms = _find_symptoms(snapshot)
    for name, role in snapshot.roles.items():
        yield from _worse_release(snapshot, name, role, symptoms)
    for (name, daemon), symptom in symptoms.items():
        yield _failing_requests(snapshot, name, daemon, symptom)


def _worse_release(
    snapshot: HealthSnapshot, name: str, role: RoleInfo, symptoms: Mapping[tuple[str, str], _Symptom]
) -> Iterator[Problem]:
    verdict = role.verdict
    if verdict is None or verdict.outcome != "worse" or verdict.version in role.failed_versions:
        return
    if verdict.version not in (role.version, role.update and role.update.to):
        return

    # The verdict's counts end with the watch, and would contradict those of a failure that goes on.
    evidence = f"when the two were compared, {verdict.reason}"
    if verdict.service and (symptom := symptoms.get((name, verdict.service))):
        evidence = f"{verdict.service} now {symptom.text}"
        if behind := _changed_behind(snapshot, name, verdict.service):
            evidence += f", after a change to {', '.join(behind)}"
    target = [verdict.fallback] if verdict.fallback and role.update is None else []
    advice = f"Deploy a fix, or roll back if {verdict.fallback} can use the data as it is now."
    command = ("manor", "rollback", "-p", name, *target)
    if verdict.fallback in role.failed_versions:
        advice = "The earlier release fails too, so check its output and data, and deploy a fix."
        command = ("manor", "logs", "-p", name)
    yield snapshot.problem(
        Kind.RELEASE_WORSE,
        "critical",
        f"{verdict.version} is worse than {verdict.compared_with}: {evidence}",
        role=name,
        subject=verdict.service,
        since=verdict.until,
        remedy=f"It was not rolled back, because {verdict.kept_because}. {advice}",
        command=command,
    )


def _find_symptoms(snapshot: HealthSnapshot) -> dict[tuple[str, str], _Symptom]:
    """Return the symptom of each service that hangs or fails many requests, by role and daemon."""
    earlier = _outcomes(snapshot, "earlier_requests")
    sparse = _outcomes(snapshot, "sparse_requests")
    symptoms = dict.fromkeys(_refusing_services(snapshot, sparse), _REFUSAL)
    for (name, daemon), latest in _outcomes(snapshot, "latest_requests").items():
        hangs = latest[HUNG] + latest[STALLED] > 0
        symptom = _HANG if hangs else _find_server_errors(latest, earlier[name, daemon], sparse[name, daemon])
        if symptom is None:
            continue
        instances = [instance for instance in snapshot.instances if (instance.role, instance.daemon) == (name, daemon)]
        if all(_is_new(instance, snapshot.now) for instance in instances):  # the failures were not theirs
            continue
        # While no instance is up, requests wait on purpose.
        if hangs and not any(instance.is_up for instance in instances):
            continue
        if daemon in snapshot.roles[name].maintenance_services:
            continue
        symptoms[name, daemon] = symptom
    return symptoms


def _refusing_services(
    snapshot: HealthSnapshot, sparse: Mapping[tuple[str, str], Counter[str]]
) -> Iterator[tuple[str, str]]:
    """Yield the services that the watch saw turn from serving to refusing. After the watch, recent requests decide."""
    refusals = _outcomes(snapshot, "sparse_refusals")
    for name, role in snapshot.roles.items():
        verdict = role.verdict
        if verdict is None or not verdict.refuses or verdict.service is None or verdict.version != role.version:
            continue
        key = name, verdict.service
        goes_on = refusals[key].total() >= max(_FAILURES_MIN, _SHARE_ALL * sparse[key].total())
        if verdict.outcome == "watching" or goes_on:
            yield key


def _failing_requests(snapshot: HealthSnapshot, name: str, daemon: str, symptom: _Symptom) -> Problem:
    behind = _changed_behind(snapshot, name, daemon)
    return snapshot.problem(
        Kind.REQUESTS_FAILING,
        "critical" if symptom.is_critical else "warning",
        f"{daemon} {symptom.text}",
        role=name,
        subject=daemon,
        remedy=_advise(snapshot.roles[name], behind),
        command=logs_command(snapshot, name, *behind, daemon),
    )


def _find_server_errors(latest: Counter[str], earlier: Counter[str], sparse: Counter[str]) -> _Symptom | None:
    """Describe the errors if there are many in two periods with a gap between them, unlike those of a restart."""
    both = latest + earlier
    share = _failed_share(latest)
    # A quiet site may get no request in the latest period.
    if _failed_share(sparse) == 1:
        both = sparse
        share = 1.0
    if min(share, _failed_share(earlier)) < _SHARE_WARNING or _failed(both) < _FAILURES_MIN:
        return None
    is_critical = share >= _SHARE_CRITICAL and (both["error"] >= _FAILURES_MIN or share == 1)
    return _Symptom(f"fails {share:.0%} of its requests with a server error", is_critical)


def _is_new(instance: InstanceInfo, now: int) -> bool:
    """Return whether an instance first became ready after the earlier of the two periods."""
    return instance.is_up and not instance.restarts and now - (instance.since or 0) < 1000 * EARLIER_OFFSET_S


def _changed_behind(snapshot: HealthSnapshot, name: str, daemon: str) -> list[str]:
    """Return the dependencies of an unchanged daemon that the last watched release changed."""
    watch = snapshot.scheduled.partial_state_of(name).watch
    return [] if watch is None else watch.changed_behind.get(daemon, [])


def _advise(role: RoleInfo, behind: list[str]) -> str:
    output = f"the output of {', '.join(behind)}, which changed last" if behind else "its output"
    if role.verdict is not None and role.verdict.version in role.failed_versions:
        progress = "was" if role.update is None else "is being"
        return f"{role.verdict.version} {progress} rolled back. If the errors continue, read {output}."
    return f"Read {output}. If a release caused this, roll back." if can_roll_back(role) else f"Read {output}."


def _outcomes(snapshot: HealthSnapshot, query: str) -> defaultdict[tuple[str, str], Counter[str]]:
    found = defaultdict[tuple[str, str], Counter[str]](Counter)
    for reading in snapshot.usage.readings.get(query, ()):
        labels = reading.labels
        found[labels.get("role", ""), labels.get("daemon", "")][labels.get("outcome", "ok")] += round(reading.value)
    return found


def _failed(outcomes: Counter[str]) -> int:
    return outcomes["error"] + outcomes["repeated"]


def _failed_share(outcomes: Counter[str]) -> float:
    return _failed(outcomes) / max(1, outcomes.total())
