"""Print a project's guarantees, and tell whether they have changed."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence

import msgspec
from msgspec.structs import replace

from manor.deployment.state import ProjectState, facts_of
from manor.model.release import ReleaseSpec
from manor.model.responses import FailedVersion
from manor.model.views.guarantees import (
    NODES_TO_FAIL_OVER,
    STOP_FIRST,
    Guarantee,
    Topic,
    find_doubled_workers,
)


def are_news(state: ProjectState, guarantees: Sequence[Guarantee]) -> bool:
    """Return whether the guarantees differ from those that the running release was deployed with."""
    if state.version is None:
        return True
    origin = state.release.origin
    return origin is not None and origin.guarantees != _digest(state, guarantees)


def record_shown(state: ProjectState, metadata: ReleaseSpec, guarantees: Sequence[Guarantee]) -> ReleaseSpec:
    """Return a release whose origin has the guarantees' digest, for `are_news`. Its content stays the same."""
    if metadata.origin is None or not guarantees:
        return metadata
    return replace(metadata, origin=replace(metadata.origin, guarantees=_digest(state, guarantees)))


def _digest(state: ProjectState, guarantees: Sequence[Guarantee]) -> str:
    """Hash the guarantees without their texts, which also change when a volume gets its node."""
    facts = [
        (service, guarantee.topic, guarantee.effect, guarantee.uses_host, guarantee.max_wait_s)
        for guarantee in guarantees
        for service in guarantee.services
    ]
    size = min(len(state.nodes), NODES_TO_FAIL_OVER)  # whoever adds nodes must learn what still does not fail over
    spread = {guarantee.node_count for guarantee in guarantees if guarantee.node_count > 1}
    return hashlib.sha256(msgspec.json.encode([size, sorted(facts), *spread])).hexdigest()[:16]


def describe_guarantees(project: str, guarantees: Sequence[Guarantee]) -> Iterator[str]:
    """Yield a heading, then a line for each guarantee and for each remedy."""
    yield f"{project}: guarantees"
    all_services = {service for guarantee in guarantees for service in guarantee.services}
    width = max(map(len, Topic))
    previous_topic = None
    for guarantee in guarantees:
        label = "" if guarantee.topic is previous_topic else guarantee.topic
        previous_topic = guarantee.topic
        services = ", ".join(guarantee.services)
        if len(guarantee.services) == len(all_services) > 2:
            services = f"all {len(all_services)} services"
        detail = f" ({guarantee.detail})" if guarantee.detail else ""
        yield f"  {label:{width}}  {services}: {guarantee.effect}{detail}"
        for line in (*guarantee.loss.splitlines(), *guarantee.remedy.splitlines()):
            yield f"  {'':{width}}    {line}"


def advise_on_overlap(state: ProjectState, release: ReleaseSpec, failure: FailedVersion) -> Iterator[str]:
    """Yield a line for each worker that failed beside its predecessor, which Docker Compose would have stopped."""
    if failure.cannot_start:
        return
    failed = {entry.rpartition("-")[0] for entry in failure.entries}
    for worker in find_doubled_workers(release, facts_of(state)):
        if worker in failed and state.instances.get(worker):
            yield f"The new `{worker}` started beside the old one. If only one may run at a time, add {STOP_FIRST}."
