"""`manor restart`: restart the instances of services, in a rolling update."""

from __future__ import annotations

from manor.cli.projects.changes import add_dry_run, apply_change
from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError
from manor.deploy.client import changes
from manor.deploy.deployment.plan.requests import Change
from manor.deploy.deployment.plan.steps import Wanted
from manor.deploy.deployment.services import long_running
from manor.deploy.deployment.state import read_state
from manor.model.views.services import ServiceStatus


def _arguments(parser: Parser) -> None:
    text = "services of this project, or PROJECT/SERVICE (default: all)"
    parser.add_argument("names", metavar="SERVICE", nargs="*", help=text)
    add_dry_run(parser)


def _run(context: Context) -> None:
    project, names = context.project.services(context.options.names)
    view = context.connection.view(needs_leader=True)
    known = view.services(project)
    if len(names) != 1 or names[0] in known:  # a custom scheduler may know other names
        services = long_running(view, project, names)
        skipped = [_describe_skipped(service) for service in services if not _can_restart(service)]
        running = [service.service for service in services if _can_restart(service)]
        if skipped and (names or not running):
            raise ManorError(f"nothing was restarted: {'; '.join(skipped)}")
        for reason in skipped:
            context.warn(f"not restarted: {reason}")
        names = running
    for name in names:
        changes.pending(f"{project}/{name}", f"{project}/{name} was not restarted")
    apply_change(context, Change(read_state(view, project), Wanted(restarted=tuple(names))))


def _can_restart(service: ServiceStatus) -> bool:
    """Return whether it has instances, or had some that ended on a node which they have since left."""
    return bool(service.instances) or service.state in ("completed", "failing")


def _describe_skipped(service: ServiceStatus) -> str:
    if service.manual_count == 0:
        return f"`{service.service}` is stopped (use `manor start {service.project}/{service.service}`)"
    if service.kept_quiet:
        return (
            f"`{service.service}` does not run in a quiet copy (use `manor start {service.project}/{service.service}`)"
        )
    cause = f" ({service.error})" if service.error else ""
    return f"`{service.service}` has no instances{cause}; `manor status` says what it needs"


main = Command(
    "restart",
    "Restart services. The instances of a Compose service stop and start in turn, and keep their files.",
    _run,
    _arguments,
    project=True,
    interrupted=changes.NONE_MADE,
)
