"""`manor scale`, `stop` and `start`: override the instance counts of the file, or return to them."""

from __future__ import annotations

import argparse
import re
from collections.abc import Mapping

from manor.cli.run_containers import select_runs, stop_runs
from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError
from manor.deployment.scaling import set_counts, wait_for_images
from manor.deployment.served_routes import check_served
from manor.deployment.services import ClusterView, ServiceStatus, long_running, role_state
from manor.verwalter.schedule import COUNT_MAX
from manor.verwalter.scheduler.roles.releases import declared_role

_INTERRUPTED = "the counts that were set stay; see `manor ps`"


def _count(text: str) -> tuple[str, int | None]:
    found = re.fullmatch(r"([^=]+)=(auto|[0-9]{1,9})", text)
    if found is None or (found[2] != "auto" and int(found[2]) > COUNT_MAX):
        raise argparse.ArgumentTypeError(f"`{text}` is not SERVICE=COUNT, with a count up to {COUNT_MAX} or `auto`")
    return found[1], None if found[2] == "auto" else int(found[2])


def _scale_arguments(parser: Parser) -> None:
    text = "such as web=3; `web=auto` returns to the file's count"
    parser.add_argument("counts", metavar="SERVICE=COUNT", nargs="+", type=_count, help=text)


def _service_arguments(parser: Parser) -> None:
    parser.add_argument("names", metavar="SERVICE", nargs="*", help="services of this project (default: all)")


def _apply(context: Context, project: str, counts: Mapping[str, int | None]) -> None:
    def report(service: ServiceStatus) -> None:
        text = f"{service.ready} of {service.wanted} ready" if service.wanted else "stopped"
        print(f"{service.project}/{service.service}: {text}", flush=True)

    wait_for_images(context.agent, project, counts, context.warn)
    set_counts(context.agent, project, counts, report)


def _scale(context: Context) -> None:
    project, names = context.project.services([name for name, _ in context.options.counts])
    long_running(ClusterView.fetch(context.agent), project, names)
    counts = {name: count for name, (_, count) in zip(names, context.options.counts, strict=True)}
    _apply(context, project, counts)
    check_served(context.agent, project, context.warn, [name for name, count in counts.items() if count != 0])


def _stop(context: Context) -> None:
    project, names = context.project.services(context.options.names)
    view = ClusterView.fetch(context.agent)
    runs, others = select_runs(view, project, names)
    services = long_running(view, project, others) if others or not names else []
    if view.is_setup_only(project):  # the others have not started, and the deployment must not leave them stopped
        services = [service for service in services if service.wanted]
    stop_runs(context, project, runs)
    _apply(context, project, {service.service: 0 for service in services})
    if left := [run.name for run in view.runs(project) if run not in runs and (not names or run.service in names)]:
        context.warn(f"jobs or one-off containers still run; stop them with `manor stop {' '.join(left)}`")
    jobs = view.project(project).jobs
    if not names and (scheduled := [name for name, job in jobs.items() if job.schedule]):
        context.warn(f"scheduled jobs still run: {', '.join(scheduled)}; `manor down` stops them too")


def _start(context: Context) -> None:
    project, names = context.project.services(context.options.names)
    view = ClusterView.fetch(context.agent)
    names = [service.service for service in long_running(view, project, names)]
    if (state := role_state(view.schedule, project)) and (slot := state.slots[state.slot]).declaration:
        role = declared_role(slot.declaration, slot.daemons, slot.commands)
        names += role.with_dependencies(name for name in names if name in role.daemons)
    stopped = [name for name, service in view.services(project).items() if name in names and service.manual_count == 0]
    if not stopped and view.is_setup_only(project):
        raise ManorError(f"`{project}` is not deployed yet; `manor deploy` starts it")
    if not stopped:
        print("nothing is stopped")
    _apply(context, project, dict.fromkeys(stopped))
    check_served(context.agent, project, context.warn, names)


scale = Command(
    "scale",
    "Set the number of instances of services. It overrides the file, also in later deployments, until SERVICE=auto.",
    _scale,
    _scale_arguments,
    project=True,
    interrupted=_INTERRUPTED,
)
stop = Command(
    "stop",
    "Stop services until `manor start`. Later deployments leave them stopped. "
    "Also takes the name of a running job or one-off container.",
    _stop,
    _service_arguments,
    project=True,
    interrupted=_INTERRUPTED,
)
start = Command(
    "start",
    "Start stopped services and those they depend on, with the instance counts of the file.",
    _start,
    _service_arguments,
    project=True,
    interrupted=_INTERRUPTED,
)
