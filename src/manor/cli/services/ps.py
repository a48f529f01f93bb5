"""`manor ps`: list the services of a project, or of all projects."""

from __future__ import annotations

from typing import Final, get_args

from msgspec import UNSET

from manor.cli.develop.local import add_local_option, local_run, print_services, services_of_run
from manor.cli.listing import warn_of_unknown
from manor.cli.runner import Command, Context, Parser
from manor.config.display import format_size
from manor.deploy.client.conditions.reports import dead_nodes_with, silent_nodes
from manor.deploy.client.snapshot import ClusterView
from manor.deploy.client.tables import ago, span_ms
from manor.deploy.deployment.services import pick_services
from manor.http.agent_clock import cluster_time
from manor.http.client import ClientError
from manor.model.cron import next_due
from manor.model.names import name_instance, name_nodes
from manor.model.quiet_copy import describe_quiet
from manor.model.responses import InstanceInfo, JobInfo, Kind, Problems, RoleInfo
from manor.model.views.runs import RunInfo
from manor.model.views.services import ServiceState, ServiceStatus

_DOCKER_STATES: Final = {"exited": ["stopped", "completed"], "restarting": ["failing"]}
_KEPT_QUIET: Final = "does not run in a quiet copy"
_SHOWN_PROBLEMS: Final = (Kind.REQUESTS_FAILING, Kind.RELEASE_WORSE, Kind.UPDATE_STUCK)


def _arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("names", metavar="SERVICE", nargs="*", help="list only these services")
    add("--instances", action="store_true", help="print a row for each instance, with its writable layer's size")
    add("--services", "-q", "--quiet", action="store_true", help="print only the names")
    text = "list only services in this state, such as `running` or `failing`; repeatable"
    add("--status", metavar="STATE", action="append", choices=[*get_args(ServiceState), *_DOCKER_STATES], help=text)
    add("--format", choices=("table", "json"), help="`json` is the same as --json")
    add_local_option(parser)
    add("-a", "--all", action="store_true", help="no effect: stopped services are always listed")


def _run(context: Context) -> None:
    options = context.options
    options.json |= options.format == "json"
    states = {state for name in options.status or () for state in _DOCKER_STATES.get(name, [name])}
    run = local_run(context)
    if run is not None:
        states.update(options.status or ())
        if "exited" in states:
            states.add("failed")
        local = services_of_run(run, options.names)
        print_services(context, [service for service in local if not states or service.state in states])
        return
    projects = [context.project.name] if options.names else context.project.roles
    view = ClusterView.fetch(context.agent)
    warn_of_unknown("the containers", silent_nodes(view), context.warn)
    if len(projects) != 1:
        projects = [name for name in view.projects if not projects or name in projects]
    services = [service for name in projects for service in pick_services(_services(view, name), options.names, name)]
    _add_problems(context, view, services)
    shows_runs = not states or "running" in states
    runs = [(service, run) for service in services for run in service.runs or () if shows_runs]
    unknown = [service for service in services if service.state == "unknown" and states and "unknown" not in states]
    services = [service for service in services if not states or service.state in states]

    def label(service: ServiceStatus, run: RunInfo | None = None) -> str:
        name = service.service if run is None else run.name
        return name if projects == context.project.roles[:1] else f"{service.project}/{name}"

    if unknown:
        context.warn(f"--status may also apply to {', '.join(map(label, unknown))}, whose state is unknown")
    for name in filter(view.is_setup_only, projects):
        context.warn(f"{name} has only what `manor run` needed; `manor deploy` starts the rest")
    for name in projects:
        if (source := view.schedule.quiet_source(name)) is not None:
            context.note(describe_quiet(name, source))

    if options.services and not options.json:
        print("".join(f"{label(service)}\n" for service in services), end="")
    elif options.instances:
        rows = [
            (
                label(service),
                name_instance(instance.name),
                instance.node,
                _state(instance),
                ago(instance.since),
                str(instance.restarts),
                instance.version,
                format_size(None if instance.layer_bytes is UNSET else instance.layer_bytes),
            )
            for service in services
            for instance in service.instances
        ]
        rows += [(label(one), run.name, run.node, "running", ago(run.since), "-", "-", "-") for one, run in runs]
        header: tuple[str, ...] = ("SERVICE", "INSTANCE", "NODE", "STATE", "FOR", "RESTARTS", "VERSION", "SIZE")
        context.print_listing([instance for service in services for instance in service.instances], header, rows)
    else:
        header = ("SERVICE", "STATE", "READY", "RESTARTS", "NODES", "PUBLISHED", "NOTE")
        table = [(label(service), *_cells(service)) for service in services]
        table += [(label(service, run), *_run_cells(run)) for service, run in runs]
        context.print_listing(services, header, table)


def _services(view: ClusterView, project: str) -> dict[str, ServiceStatus]:
    """Return a project's services.

    A service that is not deployed is listed as a job while it has a one-off container.
    A stopped one is unknown while a dead node may have it, because that node may only be cut off.
    """
    services = view.services(project)
    for name, service in services.items():
        if service.state == "stopped" and (hosts := dead_nodes_with(view, project, [name])):
            service.state, service.error = "unknown", f"it may still run on {name_nodes(hosts)}"
    runs = view.runs(project)
    for name in sorted({run.service for run in runs} - services.keys()):
        own = [run for run in runs if run.service == name]
        services[name] = ServiceStatus(project=project, service=name, state="job", job=JobInfo(running=True), runs=own)
    return services


def _add_problems(context: Context, view: ClusterView, services: list[ServiceStatus]) -> None:
    """Add what `manor status` knows against the services or their release. A critical problem makes one failing.

    A problem of a release that fits no service's row is printed as a warning.
    """
    listed = {(service.project, service.service): service for service in services}
    projects = {service.project for service in services}
    # Only the ingress counts requests, so only published services have request statistics.
    has_requests = any(service.published for service in services)
    if not has_requests and not any(_is_in_doubt(view.projects[project]) for project in projects):
        return
    try:
        problems = context.agent.get("/v1/problems", Problems).problems
    except ClientError:
        # The listing is still of use without them.
        return
    for problem in problems:
        if problem.role not in projects or problem.kind not in _SHOWN_PROBLEMS:
            continue
        service = listed.get((problem.role, problem.subject or ""))
        if service is not None and service.state in ("running", "starting"):
            service.error = problem.message.removeprefix(f"{service.project}: ")
            if problem.severity == "critical":
                service.state = "failing"
        elif problem.kind != Kind.REQUESTS_FAILING:
            context.warn(f"{problem.message}; see `manor status`")


def _is_in_doubt(role: RoleInfo) -> bool:
    return role.update is not None or (role.verdict is not None and role.verdict.outcome == "worse")


def _run_cells(run: RunInfo) -> tuple[str, ...]:
    return "running", "-", "-", run.node, "-", f"{'job' if run.is_job else 'one-off'}, started {ago(run.since)} ago"


def _state(instance: InstanceInfo) -> str:
    if instance.exited:
        return "completed" if instance.state == "ready" else "failed"
    return instance.state


def _cells(service: ServiceStatus) -> tuple[str, ...]:
    if service.state == "job":
        return "job", "-", "-", "-", "-", _describe_job(service)
    notes = [service.error] if service.error else []
    if silent := {instance.node for instance in service.instances if instance.state == "unknown"}:
        notes.append(f"{name_nodes(silent, 'does', 'do')} not respond")
    if service.maintenance:
        notes.append("in maintenance")
    if service.kept_quiet:
        notes.append(_KEPT_QUIET)
    if service.manual_count is not None:
        what = f"scaled to {service.manual_count}" if service.manual_count else "stopped"
        notes.append(f"{what} by {service.scaled_by or 'hand'}, overrides the file")
    is_shrinking = service.state == "stopping" and service.wanted > 0
    if is_shrinking:
        notes.append("other instances are still stopping")
    nodes = sorted({instance.node for instance in service.instances})
    return (
        "running" if is_shrinking else service.state,
        f"{service.ready}/{service.wanted}",
        str(sum(instance.restarts for instance in service.instances)),
        f"{len(nodes)} nodes" if len(nodes) > 3 else ", ".join(nodes) or "-",
        ", ".join(service.published) or "-",
        "; ".join(notes),
    )


def _describe_job(service: ServiceStatus) -> str:
    job = service.job or JobInfo()
    notes = ["running"] if job.running else []
    if job.last is not None:
        notes.append(f"{job.last.status} {ago(job.last.ended)} ago")
    if service.manual_count == 0:
        notes.append(f"paused by {service.scaled_by or 'hand'}")
    if service.kept_quiet:
        notes.append(_KEPT_QUIET)
    if isinstance(job.waits_for_node, str):
        notes.append(f"waits for its run on {job.waits_for_node}; see `manor status`")
    elif isinstance(job.unplaced_reason, str):
        notes.append(f"cannot run: {job.unplaced_reason}")
    elif job.next_at is not None:
        notes.append(f"next run in {span_ms(max(0.0, job.next_at - cluster_time() * 1000))}")
    elif job.schedule is not None and next_due(job.schedule, "UTC", int(cluster_time() * 1000)) is None:
        notes.append(f"never runs: no date matches `{job.schedule}`")
    return "; ".join(notes)


main = Command(
    "ps",
    "List the services, running jobs and one-off containers of this project; outside a project, those of all.",
    _run,
    _arguments,
    project=True,
    json="print JSON instead of a table",
)
