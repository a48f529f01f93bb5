"""Put the plan of a restore into words. No I/O."""

from __future__ import annotations

from manor.config.display import format_size
from manor.data.backup.choice.facts import ClusterFacts, RestoreStep
from manor.data.backup.history import format_moment, format_time, short_id
from manor.data.backup.snapshots import CompletedFiles, ReplayedBase, StoredBackup
from manor.deploy.client.tables import span_ms
from manor.model.volumes.space import Space


def describe_step(step: RestoreStep, facts: ClusterFacts, space: Space | None) -> str:
    """Return one paragraph of the plan, as the command prints it."""
    snapshot = step.snapshot
    if snapshot is None and step.replaces == "live":
        return f"{step.volume} on {step.node}\n  becomes empty: it was added after that moment"
    if snapshot is None:
        cause = "is excluded from backups" if step.volume in facts.excluded else "has no backup"
        return f"{step.volume} on {step.node}\n  starts empty: it is lost, and {cause}"
    place = f"stored on {snapshot.node}" if isinstance(snapshot, StoredBackup) else facts.place
    if snapshot.cluster != facts.id:
        place += f", cluster {snapshot.cluster[:8]}"
    moment = snapshot.reaches
    is_continuous = snapshot.is_continuous or isinstance(snapshot, CompletedFiles)
    age = "" if snapshot.is_misdated(facts.now) else f", over {span_ms(max(0, facts.now - moment))} ago,"
    is_own = snapshot.volume == step.volume and snapshot.cluster == facts.id
    since = "then" if is_continuous else "the backup"
    loss = f"all writes since {since}{age} are given up" if is_own else "all of its content is given up"
    source = f"{short_id(snapshot)} of {snapshot.volume}, {format_time(snapshot.time)} ({place})"
    if is_continuous:
        reach = ", since when it has not changed" if facts.is_unchanged_since(snapshot) else ""
        if isinstance(snapshot, CompletedFiles) and snapshot.has_plain_files:
            reach = f" for SQLite, and {format_moment(snapshot.later_files.moment)} for files not changed again later"
        elif isinstance(snapshot, CompletedFiles):
            reach = _describe_older("files", snapshot.time, "were deleted, or changed again later")
        elif isinstance(snapshot, ReplayedBase) and snapshot.replay.settings_until is not None:
            reach = _describe_older("settings", snapshot.replay.settings_until, "changed again later")
        source = f"the continuous backup of {snapshot.volume} ({place})\n  reaches:  {format_moment(moment)}{reach}"
    if step.replaces == "new":
        replaces = "nothing that a service has written"
    elif is_own and facts.is_unchanged_since(snapshot):
        replaces = f"the {step.replaces} copy on {facts.pins[step.volume].host}, which is the same"
    else:
        replaces = f"the {step.replaces} copy on {facts.pins[step.volume].host}; {loss}"
    fit = "unknown" if space is None else f"needs {format_size(space.needed)}, {format_size(space.available)} available"
    is_declared_dump = snapshot.method == "command" or (
        isinstance(snapshot, StoredBackup) and snapshot.id.endswith(".dump")
    )
    if is_declared_dump and step.replaces != "new":
        replaces += ",\n            and so is all that the backup command leaves out: files, tables, roles or settings"
    return f"{step.volume} on {step.node}\n  from:     {source}\n  replaces: {replaces}\n  space:    {fit}"


def _describe_older(subject: str, oldest: int, cause: str) -> str:
    return f"\n  except:   some {subject} may be as old as {format_time(oldest)} (those that {cause})"
