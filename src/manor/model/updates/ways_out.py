"""Tell the user what to do when neither the new release nor the old one may work with the data."""

from __future__ import annotations

from manor.model.responses import Phase, RoleInfo


def describe_ways_out(project: str, role: RoleInfo) -> str:
    """Return the choices for an update that is kept, or whose undoing does not end.

    The rollback precedes the restore, or the new release would migrate again.
    """
    update = role.update
    assert update is not None
    old = role.rollback_to or update.from_
    restore = f"`manor backup restore {project} --before {update.to}`"
    if old != update.from_:  # a fix has failed too
        restore = f"`manor backup restore {project} --before VERSION`, with the release that migrated"
    if update.rollback or update.phase is Phase.REVERTING:
        return f"If {old} cannot use the data as it is, deploy a fix, or run {restore}."
    return (
        f"Deploy a fix, which keeps the data. Or `manor rollback -p {project}` starts {old} on the data as it is;"
        f" if it cannot use that, go on with {restore}."
    )
