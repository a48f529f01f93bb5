"""`manor rollback`: return a project to an earlier release."""

from __future__ import annotations

from collections.abc import Mapping

from manor.cli.clusters import Cluster
from manor.cli.runner import Command, Context, Parser
from manor.delivery.progress import Display, QuietDisplay
from manor.deployment.deprecated import follow_rollbacks
from manor.deployment.rollback import report_abandoned_jobs, start_rollbacks
from manor.http.client import Client


def _arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("version", metavar="VERSION", nargs="?", help="one of `manor releases` (default: the one that served before)")
    add("--no-follow", action="store_true", help="exit once the rollback has started")
    add("--dry-run", action="store_true", help="only say which release it would return to")
    add("-v", "--verbose", action="store_true", help="show the scheduler's steps")


def _run(context: Context) -> int:
    options, project = context.options, context.project.name
    display = context.display if options.verbose or options.json else QuietDisplay(context.display)
    targets = start_rollbacks(context.agent, [project], options.version, display, dry_run=options.dry_run)
    if options.no_follow or options.dry_run:
        report_abandoned_jobs(context.agent, project, targets[project], display)
        return 0
    return finish_rollbacks(context.cluster, context.agent, targets, display)


def finish_rollbacks(cluster: Cluster, agent: Client, targets: Mapping[str, str], display: Display) -> int:
    """The earlier release may declare a volume's replication differently."""
    return follow_rollbacks(cluster, agent, targets, display)


main = Command(
    "rollback",
    "Return to an earlier release, or undo a running update. Data and migrations are not rolled back.",
    _run,
    _arguments,
    project=True,
    json="print progress as JSON, one object per line",
    interrupted="the rollback continues; see `manor ps`",
)
