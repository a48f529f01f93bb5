"""Plan a restore: which backup replaces what, on which node, and whether it fits there. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, Literal

import msgspec

from manor.backup import sets
from manor.backup.choice.candidates import VolumeBackups, continuous_candidates
from manor.backup.choice.chooser import choose, point_in_force
from manor.backup.choice.shortfalls import describe_shortfalls
from manor.backup.choice.uncovered import UnsavedContent, describe_nearest_moments
from manor.backup.continuous.model import Listing
from manor.backup.history import THIS_CLUSTER, UnclearChoice, format_moment, format_time, short_id
from manor.backup.model import END_OF_TIME_MS, OFF_SITE, STORED, BackupSnapshot, PublishedPoint, is_future
from manor.backup.mount_names import find_renames, rename_snapshots, require_same_layout
from manor.client.tables import span_ms
from manor.config.errors import ManorError
from manor.delivery.project_section import MountRecord
from manor.model.views.events import Period
from manor.model.views.volumes import Inventory
from manor.volumes.pin import RestorePoint, State, VolumePin
from manor.volumes.space import Space, format_size

_Condition = Literal["live", "lost", "new"]
_WITHOUT_ACCOUNTS: Final = ("live", "bgsave")  # methods whose data has no database passwords


class NoBackup(ManorError):
    """Nothing matches the request."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreRequest:
    name: str  # PROJECT or PROJECT/VOLUME, as it was backed up
    into: str | None = None  # another project
    at: int | None = None
    snapshot: str | None = None
    from_cluster: str | None = None
    node: str | None = None
    scope: Literal["lost", "all"] | None = None
    allow_empty: bool = False

    def target_of(self, key: str) -> str:
        project, slash, volume = key.partition("/")
        return f"{self.into or project}{slash}{volume}"


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterFacts:
    id: str
    now: int
    asked_at: int | None = None  # when the nodes were told to upload what they had, if that was before `now`
    snapshots: Sequence[BackupSnapshot]  # off-site and stored
    pins: Mapping[str, VolumePin]
    inventory: Inventory
    excluded: Collection[str] = ()
    draining: Collection[str] = ()  # or in maintenance
    move_sources: Mapping[str, str] = field(default_factory=dict)  # volume -> the source of its unfinished move
    mounts: Sequence[MountRecord] = ()  # of the running release of the project that is restored into
    restore_points: Sequence[PublishedPoint] = ()
    continuous: Listing = field(default_factory=Listing)
    place: str = OFF_SITE  # of the repository
    current: Collection[str] = ()  # the volumes that have not changed since their last increment
    periods: Mapping[str, Sequence[Period]] = field(default_factory=dict)  # of the backed-up project's releases
    unsuitable: Mapping[str, Collection[str]] = field(
        default_factory=dict
    )  # lost volume -> nodes its services rule out

    def restore_point(self, key: str, snapshot: BackupSnapshot) -> RestorePoint | None:
        """Return the latest restore point of a volume, in this cluster or the one that took `snapshot`."""
        published = self.published_point(key, snapshot)
        return None if published is None else published.point

    def published_point(self, key: str, snapshot: BackupSnapshot) -> PublishedPoint | None:
        """Return that restore point with its cluster."""
        return point_in_force(self._points_of(key, snapshot.volume), self.id, snapshot)

    def _points_of(self, *keys: str) -> list[PublishedPoint]:
        """Return the published restore points of these volumes, and the one in the first volume's pin."""
        points = [published for published in self.restore_points if published.volume in keys]
        pin = self.pins.get(keys[0])
        if pin is not None and pin.restore_point is not None:
            points.append(PublishedPoint(volume=keys[0], cluster=self.id, point=pin.restore_point))
        return points

    def backups_of(self, key: str, snapshots: Sequence[BackupSnapshot]) -> VolumeBackups:
        """Return what the choice among these backups needs to know of one volume."""
        volume = self.inventory.volumes.get(key)
        return VolumeBackups(
            snapshots=[snapshot for snapshot in snapshots if snapshot.volume == key],
            continuous=self.continuous.of_volume(key),
            points=self._points_of(key),
            cluster=self.id,
            pin=self.pins.get(key),
            is_live=volume is not None and not volume.lost,
            is_current=key in self.current,
            now=self.now,
            asked_at=self.asked_at or self.now,
        )

    def with_times(self, times: Mapping[str, int]) -> ClusterFacts:
        """Return the facts with other times for the backups that have these ids."""

        def dated(snapshots: Sequence[BackupSnapshot]) -> list[BackupSnapshot]:
            return [msgspec.structs.replace(one, time=times.get(one.id, one.time)) for one in snapshots]

        continuous = msgspec.structs.replace(self.continuous, increments=dated(self.continuous.increments))
        return replace(self, snapshots=dated(self.snapshots), continuous=continuous)

    def hosts_of(self, project: str) -> list[str]:
        """Return the node of each local volume of a project that is not lost."""
        pins = {key: pin for key, pin in self.pins.items() if is_selected(key, project)}
        return [pin.host for key, pin in sorted(pins.items()) if self.condition(key) != "lost" and not pin.is_movable]

    def condition(self, key: str) -> _Condition:
        if key not in self.pins:
            return "new"
        if self.inventory.volumes[key].lost:
            return "lost"
        return "new" if self.pins[key].state is State.AWAITING_DUMP else "live"


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreStep:
    volume: str
    node: str
    snapshot: BackupSnapshot | None  # None: it starts empty
    replaces: _Condition


@dataclass(slots=True)
class RestorePlan:
    steps: list[RestoreStep] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def is_selected(key: str, name: str | None) -> bool:
    """Return whether a volume is the one named, or belongs to the project named."""
    return name in (None, key, key.partition("/")[0])


def plan_restore(request: RestoreRequest, facts: ClusterFacts) -> RestorePlan:
    """Return which backup replaces each volume, and where. Raises NoBackup, UnclearChoice, ManorError."""
    return plan_or_advise(request, partial(plan_without_advice, facts=facts))


def plan_or_advise(request: RestoreRequest, plan: Callable[[RestoreRequest], RestorePlan]) -> RestorePlan:
    """Return a plan, or refuse a moment that is not covered with the nearest ones that can be planned."""
    try:
        return plan(request)
    except UnsavedContent as refusal:
        advice = describe_nearest_moments(refusal, lambda moment: plan(replace(request, at=moment)))
        raise UnclearChoice(f"{refusal}; {advice}") from None


def plan_without_advice(request: RestoreRequest, facts: ClusterFacts) -> RestorePlan:
    live_nodes = facts.inventory.live_nodes
    if request.node is not None and request.node not in live_nodes:
        raise ManorError(f"`{request.node}` is not a live node; choose one of {', '.join(sorted(live_nodes))}")
    request, facts = _with_present_names(request, _with_continuous_backups(request, facts))
    snapshots = _matching_snapshots(request, facts)
    sources = {snapshot.volume for snapshot in snapshots}
    if request.snapshot is None:
        project = request.name.partition("/")[0]
        targets = [key for key in facts.pins if is_selected(key, request.target_of(request.name))]
        sources |= {f"{project}/{key.partition('/')[2]}" for key in targets}
    plan = RestorePlan()
    if request.at is not None and request.at < END_OF_TIME_MS and is_future(request.at, facts.now):
        plan.warnings.append(
            f"{format_time(request.at)} is in the future, so this restores the latest state, with any mistake in it;"
            " a time without an offset is in this computer's time zone"
        )
    chosen: dict[str, BackupSnapshot | None] = {}
    for source in _in_scope(sorted(sources), request, facts, plan):
        backups = facts.backups_of(source, snapshots)
        snapshot = (
            backups.snapshots[0] if request.snapshot is not None else _choose(source, backups, request, facts, plan)
        )
        if snapshot is not None or _starts_empty(source, bool(backups.snapshots), request, facts, plan):
            chosen[request.target_of(source)] = snapshot
    if not chosen:
        excluded = sorted({snapshot.volume for snapshot in snapshots}.intersection(facts.excluded) - {request.name})
        if excluded:
            raise NoBackup(f"{excluded[0]} is no longer backed up; name that volume to restore an old backup")
        if request.at is None and any(is_selected(key, request.name) for key in facts.continuous.volumes()):
            raise UnclearChoice(
                f"`{request.name}` has only continuous backups as yet; name a moment with --at or --before"
            )
        time = "" if request.at is None or request.at > facts.now else f" {format_time(request.at)} or an earlier time"
        raise NoBackup(f"no backup of `{request.name}` matches{time}")
    if request.at is not None:
        chosen |= _complete_sets(chosen, snapshots, request.at, facts)
    for key, node in sorted(_place(chosen, request, facts).items()):
        snapshot = chosen[key]
        if snapshot is not None:
            require_same_layout(snapshot, key.partition("/")[0], facts.mounts)
            snapshot = msgspec.structs.replace(
                snapshot, last_timeline=facts.continuous.last_timeline(key, snapshot.volume)
            )
        plan.steps.append(RestoreStep(volume=key, node=node, snapshot=snapshot, replaces=facts.condition(key)))
        if snapshot is not None and snapshot.volume != key and snapshot.method not in _WITHOUT_ACCOUNTS:
            source = snapshot.volume.partition("/")[0]
            plan.warnings.append(
                f"database users in the backup come into {key} with the passwords of {source},"
                " except those that the variables of a deployed service name"
            )
    plan.warnings += _compare_volumes(list(filter(None, chosen.values())), snapshots, request, facts)
    return plan


def _with_continuous_backups(request: RestoreRequest, facts: ClusterFacts) -> ClusterFacts:
    """Add the continuous backups that the request may use.

    Without a time, restoring a live volume undoes a mistake. Its continuous backup has that too, and so is left out.
    """
    is_picked = request.at is not None or request.snapshot is not None
    is_copy = request.target_of(request.name) != request.name
    is_anything_lost = any(facts.condition(key) == "lost" for key in facts.pins if is_selected(key, request.name))
    backed_up = {snapshot.volume for snapshot in facts.snapshots}

    def is_usable(snapshot: BackupSnapshot) -> bool:
        if is_picked or is_anything_lost or (is_copy and snapshot.volume not in backed_up):
            return True
        return snapshot.cluster != facts.id or facts.condition(snapshot.volume) != "live"

    usable = filter(is_usable, continuous_candidates(facts.continuous, request.at, facts.pins))
    return replace(facts, snapshots=[*facts.snapshots, *usable])


def _complete_sets(
    chosen: Mapping[str, BackupSnapshot | None], snapshots: Sequence[BackupSnapshot], at: int, facts: ClusterFacts
) -> dict[str, BackupSnapshot]:
    """Give the volumes of files the backups that were taken with the databases', if the time fell between them."""
    found = {key: snapshot for key, snapshot in chosen.items() if snapshot is not None}
    later = {
        key: facts.backups_of(snapshot.volume, snapshots).later_than(snapshot, at)
        for key, snapshot in found.items()
        if snapshot.later_files is None
    }
    return sets.complete_sets(found, later)


def _compare_volumes(
    chosen: Sequence[BackupSnapshot], snapshots: Sequence[BackupSnapshot], request: RestoreRequest, facts: ClusterFacts
) -> list[str]:
    """Return a warning for each way in which the chosen backups do not belong to one moment."""
    wanted = None if request.at is None else min(request.at, facts.asked_at or facts.now)
    unchanged = [snapshot.id for snapshot in chosen if _is_unchanged_since(snapshot, facts)]
    warnings = list(describe_shortfalls(chosen, facts.continuous, wanted, unchanged))
    if any(snapshot.set_id for snapshot in chosen):
        mix = sets.describe_mix(chosen)
    else:
        is_by_time = request.at is not None and not any(snapshot.is_continuous for snapshot in chosen)
        mix = _split_run(chosen, [other for other in snapshots if not other.is_continuous]) if is_by_time else None
    return warnings if mix is None else [*warnings, mix]


def _is_unchanged_since(snapshot: BackupSnapshot, facts: ClusterFacts) -> bool:
    """Return whether a volume's node has just found it as in this backup."""
    if snapshot.volume not in facts.current or snapshot.generation != facts.pins[snapshot.volume].generation:
        return False
    increments = facts.continuous.of_volume(snapshot.volume).increments
    return all(increment.time <= snapshot.time for increment in increments if increment.cluster == facts.id)


def _with_present_names(request: RestoreRequest, facts: ClusterFacts) -> tuple[RestoreRequest, ClusterFacts]:
    """Return the request and the backups with the volume names that the target project has for its paths."""
    project = request.name.partition("/")[0]
    target = request.into or project
    snapshots = [snapshot for snapshot in facts.snapshots if is_selected(snapshot.volume, project)]
    used = {key.partition("/")[2] for key in (*facts.pins, *facts.inventory.unwritten) if is_selected(key, target)}
    pins = dict(facts.pins)
    for old_name, new_name in find_renames(snapshots, facts.mounts, used).items():
        old_key = f"{project}/{old_name}"
        new_key = f"{project}/{new_name}"
        if request.name == old_key:
            request = replace(request, name=new_key)
            snapshots = [snapshot for snapshot in snapshots if snapshot.volume == old_key]
        snapshots = rename_snapshots(snapshots, old_key, new_key)
        if old_key in pins:  # of the project that is copied: it tells which backups are stale
            pins.setdefault(new_key, pins[old_key])
    return request, replace(facts, snapshots=snapshots, pins=pins)


def chosen_backups(plan: RestorePlan, request: RestoreRequest, facts: ClusterFacts) -> dict[str, int]:
    """Return the time of each backup that the operator has picked, now or in an earlier restore, by volume."""
    if request.target_of(request.name) != request.name:
        return {}
    is_picked = request.at is not None or request.snapshot is not None
    chosen = {}
    for step in plan.steps:
        if step.snapshot is not None:
            point = facts.restore_point(step.volume, step.snapshot)
            if is_picked or (point is not None and point.backup_ts == step.snapshot.point_time):
                chosen[step.volume] = step.snapshot.point_time
    return chosen


def restored_releases(plan: RestorePlan, facts: ClusterFacts) -> dict[str, str]:
    """Return the release that each volume's new content is from, or nothing if that is not known.

    The names of another project's or cluster's releases mean nothing here, even if they are equal.
    """
    releases = {}
    for step in plan.steps:
        snapshot = step.snapshot
        if snapshot is not None and (snapshot.volume, snapshot.cluster) == (step.volume, facts.id):
            releases[step.volume] = release_of(snapshot, facts.periods, facts.pins.get(step.volume))
        else:
            releases[step.volume] = ""
    return releases


def release_of(snapshot: BackupSnapshot, periods: Mapping[str, Sequence[Period]], pin: VolumePin | None) -> str:
    """Return the release whose migrations a replay's data has seen; nothing if an update was under way."""
    running = [
        (version, period)
        for version, own in periods.items()
        for period in own
        if period.since <= snapshot.time and (period.until is None or snapshot.time < period.until)
    ]
    if snapshot.replay is None or len(running) != 1:
        return snapshot.release if snapshot.replay is None else ""
    [(version, period)] = running
    if period.since > snapshot.replay.base_time:
        return version
    # A base that was taken during a migration names no release. Nor does one of loaded data.
    is_original = pin is not None and (pin.fill is None or pin.fill.generation > snapshot.generation)
    return snapshot.release or (version if is_original and not snapshot.restored else "")


def _split_run(chosen: Sequence[BackupSnapshot], snapshots: Sequence[BackupSnapshot]) -> str | None:
    """Return a warning if the chosen backups are from different runs.

    Volumes are backed up one after the other, so a time can fall between two backups that belong together.
    """
    latest = max((snapshot.time for snapshot in chosen), default=0)
    for own in chosen:
        same_volume = (other for other in snapshots if (other.volume, other.cluster) == (own.volume, own.cluster))
        times = (other.time for other in same_volume if not other.spare)
        following = min((time for time in times if time > latest), default=None)
        if following is not None and following - latest < latest - own.time:
            gap = span_ms(latest - own.time)
            return f"the backup of {own.volume} is {gap} older than another; `--at {format_time(following)}` is closer"
    return None


def _matching_snapshots(request: RestoreRequest, facts: ClusterFacts) -> list[BackupSnapshot]:
    snapshots = [snapshot for snapshot in facts.snapshots if is_selected(snapshot.volume, request.name)]
    if request.from_cluster is not None:
        wanted = facts.id if request.from_cluster == THIS_CLUSTER else request.from_cluster
        snapshots = [snapshot for snapshot in snapshots if wanted in (snapshot.cluster, snapshot.cluster[:8])]
    if request.snapshot is not None:
        snapshots = [snapshot for snapshot in snapshots if snapshot.id.startswith(request.snapshot)]
        if len({snapshot.id for snapshot in snapshots}) > 1:
            raise UnclearChoice(f"several snapshots begin with `{request.snapshot}`; see `manor backup list`")
    return snapshots


def _in_scope(sources: list[str], request: RestoreRequest, facts: ClusterFacts, plan: RestorePlan) -> list[str]:
    """Return the volumes that the request covers.

    A command that is meant for a dead node must not reset the volumes on the others, also when it is repeated.
    """
    targets = {source: request.target_of(source) for source in sources}
    live = [key for key in targets.values() if facts.condition(key) == "live"]
    lost = [key for key in targets.values() if facts.condition(key) == "lost"]
    if request.scope == "all":
        return sources
    if request.scope is None and request.node is None:
        if live and lost:
            raise UnclearChoice(
                f"lost: {', '.join(lost)}; intact: {', '.join(live)}; "
                "add --lost to restore only what is lost, or --all to set back the whole project"
            )
        return sources
    is_copy = request.target_of(request.name) != request.name
    is_deliberate = is_copy or request.at is not None or request.snapshot is not None
    is_in_place = not lost and all(facts.pins[key].host == request.node for key in live)
    if request.scope is None and is_deliberate and is_in_place:
        return sources
    if live and not lost and all(facts.pins[key].is_movable for key in live):
        raise UnclearChoice(
            f"{', '.join(live)} is replicated and outlives its node, so nothing was changed; "
            "see `manor storage status`, and `manor storage abandon --help` if its image is damaged"
        )
    if live and not lost:
        holders = " or ".join(sorted({facts.pins[key].host for key in live}))
        raise UnclearChoice(
            f"nothing of {request.target_of(request.name)} is lost, so nothing was changed; if {holders} has just "
            "failed, repeat this in 15 s, when it counts as dead; to overwrite live data, leave out --node and --lost"
        )
    for key in live:
        place = "in replicated storage" if facts.pins[key].is_movable else f"on {facts.pins[key].host}"
        plan.warnings.append(f"{key} is intact {place}, and is left as it is")
    return [source for source in sources if not lost or targets[source] in lost]


def _choose(
    source: str, backups: VolumeBackups, request: RestoreRequest, facts: ClusterFacts, plan: RestorePlan
) -> BackupSnapshot | None:
    key = request.target_of(source)
    if key in facts.move_sources and request.at is None:
        node = facts.move_sources[key]
        raise UnclearChoice(
            f"the move of {key} was not finished, and {node} still has all of its data; "
            f"use `manor volumes promote {key} {node}`, or restore a backup all the same with `--at now`"
        )
    if source in facts.excluded and source != request.name:
        backups = replace(backups, snapshots=[snapshot for snapshot in backups.snapshots if snapshot.method == STORED])
    choice = choose(backups, request.at)
    plan.warnings += choice.warnings
    if choice.snapshot is not None:
        plan.warnings += _compare_with_files(choice.snapshot, backups.offer(None))
    return choice.snapshot


def _compare_with_files(chosen: BackupSnapshot, snapshots: Sequence[BackupSnapshot]) -> list[str]:
    """Return a warning that names the files' backup, if a dump was chosen and may lack something.

    Raises UnclearChoice if it certainly does: the last off-site backup has found more than a database.
    """

    def order(snapshot: BackupSnapshot) -> tuple[int, int]:
        return snapshot.time, snapshot.sequence

    earlier = [other for other in snapshots if other.cluster == chosen.cluster and order(other) <= order(chosen)]
    off_site = [other for other in earlier if other.method != STORED and not other.stale and not other.is_continuous]
    last_two = sorted(off_site, key=order)[-2:]
    if not chosen.is_dump or [other.spare for other in last_two] != [True, False]:
        return []
    spare, backup = last_two
    files = spare if backup.is_dump else backup
    remedy = f"`--snapshot {short_id(files)}` restores all of its files as of {format_time(files.time)}"
    if files is spare:
        return [f"the dump of {chosen.volume} has only what its command wrote; {remedy}"]
    raise UnclearChoice(
        f"{chosen.volume} has more than a database, but its newest backup is a dump; {remedy},"
        f" and `--snapshot {short_id(chosen)}` only the database"
    )


def _starts_empty(
    source: str, has_backups: bool, request: RestoreRequest, facts: ClusterFacts, plan: RestorePlan
) -> bool:
    """Decide about a volume for which no backup was chosen."""
    key = request.target_of(source)
    lack = f"{source} has no backup{'' if request.at is None else ' that old'}"
    is_excluded = source in facts.excluded
    if facts.condition(key) == "lost" and facts.inventory.volumes[key].users:
        if is_excluded or request.allow_empty or not (facts.pins[key].has_existed or facts.pins[key].restored):
            if is_excluded and has_backups:
                plan.warnings.append(f"{source} has backups from before it was excluded; name that volume to use one")
            return True
        raise UnclearChoice(
            f"{lack}, and is lost; fill it with `manor volumes load {key} SOURCE --node NODE`, "
            "or start it empty with --allow-empty"
        )
    if not is_excluded:
        plan.warnings.append(f"{lack}, and is left as it is")
    elif has_backups:
        plan.warnings.append(f"{source} is no longer backed up, and is left as it is; name it to restore it")
    return False


def _place(chosen: Mapping[str, BackupSnapshot | None], request: RestoreRequest, facts: ClusterFacts) -> dict[str, str]:
    """Return the node for each volume.

    A live volume stays on its node. The others join those that they shared a node with, or else the project's others.
    Volumes that were apart return to their nodes if those exist, because constraints may have put them there.
    """
    live_nodes = facts.inventory.live_nodes
    usable = live_nodes - set(facts.draining) or live_nodes
    nodes = {key: facts.pins[key].host for key in chosen if key in facts.pins and facts.condition(key) != "lost"}
    nodes |= {key: facts.pins[key].host for key in chosen if key in facts.pins and facts.pins[key].is_movable}
    for key in chosen:  # a shipped directory goes where its service runs
        if hosts := facts.inventory.unwritten.get(key, set()) & live_nodes:
            nodes[key] = min(hosts)
    origins = {key: snapshot.node for key, snapshot in chosen.items() if snapshot is not None}
    successors = {origins[key]: node for key, node in nodes.items() if key in origins}
    homeless = {key: facts.pins[key].host if key in facts.pins else origins[key] for key in chosen if key not in nodes}
    homes = Counter(facts.hosts_of(request.target_of(request.name).partition("/")[0]))
    restored_homes: Counter[str] = Counter()
    for key, origin in sorted(homeless.items(), key=lambda item: item[1] not in usable):
        ruled_out = set(facts.unsuitable.get(key, ())) - {origin}
        suitable = usable - ruled_out or usable
        own = [origin] if key in facts.pins else []
        candidates = [*own, *_fullest_first(homes), origin, *_fullest_first(restored_homes), min(suitable)]
        default = successors.get(origin) or next(host for host in candidates if host in suitable)
        nodes[key] = request.node or _node_of_siblings(key, facts) or default
        restored_homes[nodes[key]] += 1
    return nodes


def _fullest_first(volume_counts: Counter[str]) -> list[str]:
    return [host for host, _ in volume_counts.most_common()]


def _node_of_siblings(key: str, facts: ClusterFacts) -> str | None:
    """Return the node of a live volume that shares a service with `key`, or None."""
    volumes = facts.inventory.volumes
    services = set(volumes[key].users) if key in volumes else set()
    siblings = (name for name, volume in volumes.items() if services & set(volume.users) and not volume.replicated)
    return next((volumes[name].node for name in siblings if facts.condition(name) == "live"), None)


def describe_step(step: RestoreStep, facts: ClusterFacts, space: Space | None) -> str:
    """Return one paragraph of the plan, as the command prints it."""
    snapshot = step.snapshot
    if snapshot is None:
        cause = "is excluded from backups" if step.volume in facts.excluded else "has no backup"
        return f"{step.volume} on {step.node}\n  starts empty: it is lost, and {cause}"
    place = f"stored on {snapshot.node}" if snapshot.method == STORED else facts.place
    if snapshot.cluster != facts.id:
        place += f", cluster {snapshot.cluster[:8]}"
    moment = snapshot.reaches
    is_continuous = snapshot.is_continuous or snapshot.later_files is not None
    age = "" if snapshot.is_misdated(facts.now) else f", over {span_ms(max(0, facts.now - moment))} ago,"
    is_own = snapshot.volume == step.volume and snapshot.cluster == facts.id
    since = "then" if is_continuous else "the backup"
    loss = f"all writes since {since}{age} are given up" if is_own else "all of its content is given up"
    source = f"{short_id(snapshot)} of {snapshot.volume}, {format_time(snapshot.time)} ({place})"
    if is_continuous:
        reach = ", since when it has not changed" if _is_unchanged_since(snapshot, facts) else ""
        if snapshot.later_files is not None:
            reach = _describe_older("a file that was deleted or", snapshot.time)
        elif snapshot.replay is not None and snapshot.replay.settings_until is not None:
            reach = _describe_older("a settings file that", snapshot.replay.settings_until)
        source = f"the continuous backup of {snapshot.volume} ({place})\n  reaches:  {format_moment(moment)}{reach}"
    if step.replaces == "new":
        replaces = "nothing that a service has written"
    else:
        replaces = f"the {step.replaces} copy on {facts.pins[step.volume].host}; {loss}"
    fit = "unknown" if space is None else f"needs {format_size(space.needed)}, {format_size(space.available)} available"
    is_declared_dump = snapshot.method == "command" or (snapshot.method == STORED and snapshot.id.endswith(".dump"))
    if is_declared_dump and step.replaces != "new":
        replaces += ",\n            and so is all that the backup command leaves out: files, tables, roles or settings"
    return f"{step.volume} on {step.node}\n  from:     {source}\n  replaces: {replaces}\n  space:    {fit}"


def _describe_older(subject: str, oldest: int) -> str:
    return f"\n  except:   {subject} has changed again since may be as old as {format_time(oldest)}"
