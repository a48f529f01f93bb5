"""`manor proceed`: end the hold of a canary step."""

from __future__ import annotations

from manor.cli.runner import Command, Context
from manor.config.errors import ManorError
from manor.deploy.client import changes
from manor.deploy.deployment.execute.updates import apply_action
from manor.model.actions import Proceed


def _run(context: Context) -> None:
    project = context.project.name
    update = context.connection.view(needs_leader=True).project(project).update
    if update is not None and update.paused:
        remedy = f"resume it in the web UI, or undo it with `manor rollback -p {project}`"
        raise ManorError(f"{project}: the update is paused; {remedy}")
    result = f"the update of {project} proceeds"
    with changes.attempt(project, result):
        apply_action(context.connection, Proceed(role=project))
    print(result)


main = Command(
    "proceed",
    "End the hold of a canary step, so that the update continues. Does not wait for the next step.",
    _run,
    project=True,
    interrupted=changes.NONE_MADE,
)
