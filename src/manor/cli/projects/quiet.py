"""The part of `manor start` that concerns a quiet copy: allow outbound traffic, or start a worker without it."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from manor.cli.runner import Context
from manor.deploy.client import changes
from manor.deploy.client.conditions.reports import require_reports
from manor.deploy.client.snapshot import ClusterSnapshot, ClusterView
from manor.deploy.client.timeouts import SETTLES_WITHIN_S
from manor.deploy.client.wait import Done, Failed, Outcome, Waiting
from manor.deploy.deployment.execute.updates import apply_action
from manor.model.actions import AllowOutbound, StartQuietly
from manor.model.quiet_copy import describe_quiet
from manor.model.views.cutover import is_behind


def allow_outbound(context: Context, project: str) -> None:
    """End a project's isolation, and wait until the nodes have applied that. Raises ManorError."""
    if context.options.dry_run:
        print(f"{project}: would allow outbound connections, workers and scheduled jobs")
        return
    with changes.attempt(project, f"{project} is no longer a quiet copy"):
        apply_action(context.connection, AllowOutbound(role=project))
    context.connection.wait(partial(_isolation_ended, project), within_s=SETTLES_WITHIN_S)
    print(f"{project} may connect to the outside, and runs its workers and scheduled jobs")


def start_quietly(context: Context, project: str, source: str, names: Sequence[str]) -> None:
    """Let these workers and scheduled jobs run, and say that the project stays isolated. Raises ManorError."""
    if not names:
        context.note(describe_quiet(project, source))
    elif context.options.dry_run:
        print(f"{project}: would start {', '.join(names)}, without outbound connections")
    else:
        with changes.attempt(project, f"{', '.join(names)} may run in the quiet copy {project}"):
            apply_action(context.connection, StartQuietly(role=project, daemons=list(names)))
        print(f"{project}: {', '.join(names)} may run, without outbound connections")


def _isolation_ended(project: str, snapshot: ClusterSnapshot) -> Outcome[None]:
    snapshot.require_leader()
    view = snapshot.view
    if view.schedule.quiet_source(project) is not None:
        return Failed(f"{project} has become a quiet copy again; see `manor volumes`")
    behind = _nodes_behind(view, project)
    require_reports(view, behind, f"{project} may still be isolated there")
    return Waiting("the new firewall rules", behind) if behind else Done(None)


def _nodes_behind(view: ClusterView, project: str) -> list[str]:
    generation = view.schedule.network.generation or 0
    nodes = {host: view.nodes[host] for host in view.schedule.hosts.get(project, ()) if host in view.nodes}
    return [host for host, node in nodes.items() if node.state != "dead" and is_behind(node.report, generation)]
