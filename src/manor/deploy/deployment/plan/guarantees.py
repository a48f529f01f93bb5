"""Put a project's guarantees into words. No I/O.

A dry run lists them all, with their conditions. A first deployment ends with a summary in three sentences.
A later one lists those that it changes, before it begins.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.deploy.deployment.state import ProjectState, facts_of
from manor.model.release import ReleaseSpec
from manor.model.responses import FailedVersion
from manor.model.views.guarantees import (
    NODES_TO_FAIL_OVER,
    STOP_FIRST,
    Effect,
    Guarantee,
    Topic,
    find_doubled_workers,
    find_guarantees,
    find_local_volumes,
    join_names,
)

_NAMES_MAX: Final = 4  # in a sentence of the summary
_UPDATE_PHRASES: Final = {
    Effect.OVERLAP: "a new {} starts before the old one stops",
    Effect.IN_TURN: "the instances of {} are replaced in turn",
    Effect.PAUSE: "a change to {} pauses it",
}


def are_news(state: ProjectState, guarantees: Sequence[Guarantee]) -> bool:
    """Return whether the guarantees differ from those that the running release was deployed with."""
    if state.version is None:
        return True
    origin = state.release.origin
    return origin is not None and origin.guarantees != _digest(state, guarantees)


def find_news(state: ProjectState, guarantees: Sequence[Guarantee]) -> list[Guarantee]:
    """Return the guarantees that a change of release alters, or all if the cluster has altered any since the last."""
    if not state.has_release or not are_news(state, guarantees):
        return []
    present = find_guarantees(state.release, facts_of(state))
    # A first release is deployed before any port is seen, and its summary has told what was seen afterwards.
    before_start = find_guarantees(state.release, replace(facts_of(state), listening={}))
    if are_news(state, present) and are_news(state, before_start):
        return list(guarantees)
    known = {(*fact, guarantee.node_count) for guarantee in present for fact in _facts(guarantee)}
    return [
        guarantee
        for guarantee in guarantees
        if any((*fact, guarantee.node_count) not in known for fact in _facts(guarantee))
    ]


def record_shown(state: ProjectState, metadata: ReleaseSpec, guarantees: Sequence[Guarantee]) -> ReleaseSpec:
    """Return a release whose origin has the guarantees' digest, for `are_news`. Its content stays the same."""
    if metadata.origin is None or not guarantees:
        return metadata
    return replace(metadata, origin=replace(metadata.origin, guarantees=_digest(state, guarantees)))


def _digest(state: ProjectState, guarantees: Sequence[Guarantee]) -> str:
    """Hash the guarantees without their texts, which also change when a volume gets its node."""
    facts = [fact for guarantee in guarantees for fact in _facts(guarantee)]
    size = min(len(state.nodes), NODES_TO_FAIL_OVER)  # whoever adds nodes must learn what still does not fail over
    spread = {guarantee.node_count for guarantee in guarantees if guarantee.node_count > 1}
    return hashlib.sha256(msgspec.json.encode([size, sorted(facts), *spread])).hexdigest()[:16]


def _facts(guarantee: Guarantee) -> Iterator[tuple[str, Topic, Effect, bool, int]]:
    for service in guarantee.services:
        yield service, guarantee.topic, guarantee.effect, guarantee.uses_host, guarantee.max_wait_s


def describe_guarantees(project: str, guarantees: Sequence[Guarantee]) -> Iterator[str]:
    """Yield a heading, then each of a project's guarantees with its conditions and remedies."""
    yield f"{project}: guarantees"
    yield from _list(guarantees, {service for guarantee in guarantees for service in guarantee.services})


def describe_news(project: str, news: Sequence[Guarantee]) -> Iterator[str]:
    """Like `describe_guarantees`, for the result of `find_news`."""
    yield f"{project}: guarantees have changed"
    yield from _list(news)


def _list(guarantees: Sequence[Guarantee], all_services: Collection[str] = ()) -> Iterator[str]:
    width = max(map(len, Topic))
    previous_topic = None
    for guarantee in guarantees:
        label = "" if guarantee.topic is previous_topic else guarantee.topic
        previous_topic = guarantee.topic
        services = ", ".join(guarantee.services)
        if len(guarantee.services) == len(all_services) > 2:
            services = f"all {len(all_services)} services"
        yield f"  {label:{width}}  {services}: {guarantee.effect.label}"
        for text in (guarantee.detail, guarantee.loss, guarantee.remedy):
            yield from (f"  {'':{width}}    {line}" for line in text.splitlines())


def summarize_guarantees(state: ProjectState, release: ReleaseSpec) -> list[str]:
    """Return one sentence each about updates, bad releases and data."""
    guarantees = find_guarantees(release, facts_of(state))
    return [
        f"Updates: {'; '.join(_summarize_updates(guarantees))}.",
        f"Bad releases: {_summarize_bad_releases(guarantees)}.",
        f"Data: {_summarize_data(state, release)}.",
    ]


def _summarize_updates(guarantees: Sequence[Guarantee]) -> Iterator[str]:
    for effect, phrase in _UPDATE_PHRASES.items():
        services = [name for guarantee in guarantees if guarantee.effect is effect for name in guarantee.services]
        if len(services) > _NAMES_MAX:
            services[_NAMES_MAX - 1 :] = [f"one of {len(services) - _NAMES_MAX + 1} others"]
        if services:
            yield phrase.format(join_names(services, "or"))


def _summarize_bad_releases(guarantees: Sequence[Guarantee]) -> str:
    effects = {guarantee.effect for guarantee in guarantees if guarantee.topic is Topic.BAD_RELEASE}
    if Effect.ROLLED_BACK in effects:
        return "one that starts and then keeps failing is rolled back automatically"
    if Effect.ROLLED_BACK_IF_SAFE in effects:
        return "one that starts and then keeps failing is rolled back only if manor sees the schema unchanged"
    alert = "" if Effect.UNWATCHED in effects else "; manor alerts you"
    return f"one that starts and then keeps failing is not rolled back automatically{alert}"


def _summarize_data(state: ProjectState, release: ReleaseSpec) -> str:
    if not any(mounts.volumes for mounts in release.service_mounts.values()):
        return "the project has no volumes, so manor backs up none of its files"
    facts = facts_of(state)
    local = [f"`{name}`" for name in find_local_volumes(release, facts)]
    if not local:
        place = "volumes survive updates"
    elif len(local) == 1:
        place = f"the volume {local[0]} is stored on one server"
    else:
        place = f"{len(local)} volumes are each stored on one server"
    if facts.has_backups:
        return f"{place}; `manor backup list` shows the backups"
    return f"{place}, with {facts.backup_advice}"


def advise_on_overlap(
    state: ProjectState, release: ReleaseSpec, failure: FailedVersion, stopped_first: Collection[str]
) -> Iterator[str]:
    """Yield a line for each worker that failed beside its predecessor, which Docker Compose would have stopped."""
    if failure.cannot_start:
        return
    failed = {entry.rpartition("-")[0] for entry in failure.entries}.difference(stopped_first)
    for worker in find_doubled_workers(release, facts_of(state)):
        if worker in failed and state.instances.get(worker):
            yield f"The new `{worker}` started beside the old one. If only one may run at a time, add {STOP_FIRST}."
