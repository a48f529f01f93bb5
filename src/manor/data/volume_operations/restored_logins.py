"""Say what a restore has done to the passwords and replication slots of its databases."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from manor.config.errors import ManorError, visible
from manor.data.backup.protocol import ReadNotes
from manor.data.volume_operations.backup_nodes import BackupNodes
from manor.model.volumes.operation import Operation


@contextlib.contextmanager
def reporting_logins(nodes: BackupNodes, operation: Operation) -> Iterator[None]:
    """Name the logins that were set. Where that was impossible, name the password as the cause of the block's failure.

    Raises ManorError at once if a database certainly rejects the deployed password.
    """
    doubts = []
    for step in operation.steps:
        if step.empty or step.volume in operation.deferred:
            continue
        try:
            notes = nodes.call(step.target, ReadNotes(volume=step.volume)).notes
        except ManorError as error:
            remedy = f"the data is in place, and `manor volumes wait {step.volume}` checks its services"
            raise ManorError(f"the passwords in {step.volume} are unchecked: {error}; {remedy}") from error
        if notes.dropped_slots:
            slots = ", ".join(map(visible, notes.dropped_slots))
            nodes.transfer.say(f"{step.volume}: dropped the replication slots {slots}; set up their consumers again")
        if notes.logins:
            nodes.transfer.say(f"{step.volume}: the database's logins now have the deployed passwords: {notes.logins}")
            nodes.transfer.say("to roll back to a release with other passwords, first set those in the database")
        if notes.login_failure:
            doubt = (
                f"the database in {step.volume} has the backup's passwords, which manor could not replace"
                f" ({notes.login_failure}); deploy those, or change them in the database"
            )
            if notes.has_other_logins:
                raise ManorError(f"the data is in place, but its service is deployed with another password: {doubt}")
            nodes.transfer.warn(doubt)
            doubts.append(doubt)
    try:
        yield
    except ManorError as error:
        if doubts:
            raise ManorError(f"{error}; {doubts[0]}") from error
        raise
