"""Tell the user what to do when neither the new release nor the old one may work with the data."""

from __future__ import annotations

from collections.abc import Iterable

from manor.model.responses import InstanceInfo, Phase, RoleInfo


def find_failed_return(role: RoleInfo, instances: Iterable[InstanceInfo]) -> dict[str, str]:
    """Return the old release's processes that keep crashing while an update is undone, each with its daemon."""
    update = role.update
    if update is None or update.phase is not Phase.REVERTING:
        return {}
    return {one.process: one.daemon for one in instances if one.version == update.from_ and one.crash_loop}


def describe_ways_out(project: str, role: RoleInfo) -> str:
    """Return the choices for an update that is kept, or whose undoing does not end."""
    update = role.update
    assert update is not None
    old = role.rollback_to or update.from_
    with_data = f"`manor rollback -p {project} {old} --with-data`"
    if update.rollback or update.phase is Phase.REVERTING:
        return f"If {old} cannot use the data as it is, deploy a fix, or run {with_data}."
    return (
        f"Deploy a fix, which keeps the data. Or `manor rollback -p {project}` starts {old} on the data as it is;"
        f" if it cannot use that, {with_data} also returns to its data."
    )
