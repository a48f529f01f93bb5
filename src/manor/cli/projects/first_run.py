"""Prepare a project that is not deployed for `manor run`; see `deploy/deployment/runs/setup_release.py`."""

from __future__ import annotations

import contextlib
import sys

from msgspec.structs import replace

from manor.cli.runner import Context
from manor.config.errors import ManorError
from manor.data.volume_operations.project_data import ProjectData
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterView
from manor.deploy.compose.parser.model import Project
from manor.deploy.deployment.assemble.compilation import load_compose
from manor.deploy.deployment.deploy import deploy
from manor.deploy.deployment.options import DeployOptions
from manor.deploy.deployment.runs.dependencies import dependency_graph, needed_services, start_stopped
from manor.deploy.deployment.runs.setup_project import DeployedMeanwhile, SetupProject
from manor.deploy.deployment.runs.setup_release import started_services, wait_for_jobs
from manor.deploy.deployment.session import Session
from manor.image_delivery.progress import LinesDisplay, QuietDisplay
from manor.model.views.services import manual_counts


def deploy_for_run(context: Context, view: ClusterView, local: Project, service: str) -> None:
    """Deploy a release that starts only the service's dependencies.

    Each run does this again, because installation steps change the project's files in between.
    """
    specs = local.spec.services
    if service not in specs:
        raise ManorError(f"`{local.name}` has no service `{service}`; it has {', '.join(specs) or 'none'}")
    role = view.schedule.roles.get(local.name)
    if role is not None and role.declared_by != "release":
        raise ManorError(f"roles.yaml declares `{local.name}`, so it can only start as a whole; run `manor deploy`")
    profiles = {*context.project.profiles, *specs[service].profiles}
    profiles.update(filter(None, map(str.strip, local.variables.get("COMPOSE_PROFILES", "").split(","))))
    needed = needed_services(dependency_graph(view, local.name, local), service, profiles)
    earlier = [name for name in started_services(context.agent, view, local.name) if name in specs]
    started = {*earlier, *(() if context.options.no_deps else needed)}
    profiles.update(profile for name in (*needed, *earlier) for profile in specs[name].profiles[:1])
    what = f"only {', '.join(sorted(started))}" if started else "no service"
    context.note(f"{local.name} is not deployed on `{context.cluster.name}` yet; building it, and starting {what}")

    counts = manual_counts(view.schedule, local.name)
    stopped = [name for name in earlier if name in needed and name in counts and counts[name].count == 0]
    if not context.options.no_deps:
        start_stopped(context.agent, local.name, stopped, context.note)  # the release's jobs may wait for them

    options = context.project.for_deployment(DeployOptions(no_follow=True, remove_orphans=True))
    options = replace(options, profile=sorted(profiles))

    with contextlib.redirect_stdout(sys.stderr):  # standard output is the container's
        session = Session(Connection(context.agent), QuietDisplay(LinesDisplay(reword=context.reword)), context.cluster)
        project = SetupProject(load_compose(options), started)
        try:
            versions = deploy(session, project, ProjectData(session, options), options)
        except DeployedMeanwhile:
            return
    wait_for_jobs(context.agent, local.name, versions.get(local.name), context.note)
