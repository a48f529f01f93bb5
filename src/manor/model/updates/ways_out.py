"""Tell the user what to do when neither the new release nor the old one may work with the data."""

from __future__ import annotations

from manor.model.responses import Update


def describe_ways_out(project: str, update: Update) -> str:
    """Return the three choices. The rollback precedes the restore, or the new release would migrate again."""
    return (
        f"Deploy a fix, which keeps the data. Or `manor rollback -p {project}` starts {update.from_} on the data as it"
        f" is; if it cannot use that, go on with `manor backup restore {project} --before {update.to}`."
    )


def describe_failed_return(project: str, update: Update) -> str:
    """Return the choices if the old release keeps crashing while an update is undone."""
    return (
        f"If {update.from_} cannot use the data that {update.to} has left, deploy a fix,"
        f" or run `manor backup restore {project} --before {update.to}`."
    )
