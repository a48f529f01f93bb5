"""`manor up`: run the project's Compose file on this machine, without Docker or root."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from manor.cli.habits import PULL_POLICIES
from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ConfigError, ManorError
from manor.deploy.compose.local.background import BackgroundRun
from manor.deploy.compose.local.project import remove_volumes, run_project
from manor.deploy.compose.parser.loader import load_project
from manor.deploy.compose.parser.model import Diagnostics
from manor.vagga.builder_choice import LOCAL_BUILDERS, add_builder_option, requested_builder
from manor.vagga.errors import Terminated, describe_os_error
from manor.vagga.redaction import redact_urls


def _arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("services", nargs="*", metavar="SERVICE", help="run only these services and their dependencies")
    add("-d", "--detach", action="store_true", help="run in the background, until `manor down --local`")
    add("--wait", action="store_true", help="as -d, and return once the services are healthy")
    add("--force-recreate", action="store_true", help="with -d, restart the services even if nothing has changed")
    add("--always-recreate-deps", action="store_true", help="with -d, restart the named services' dependencies")
    add("--pull", action="store_true", help="fetch images and base images again")
    add_builder_option(parser, LOCAL_BUILDERS)
    add("--remove-volumes", action="store_true", help="delete all of the project's local volumes, and run nothing")


def _run(context: Context) -> int:
    options = context.options
    if options.remove_volumes and options.services:
        context.usage_error("--remove-volumes applies to the whole project; name no service")
    return _reporting_errors(lambda: _up(context))


def _up(context: Context) -> int:
    options = context.options
    diagnostics = Diagnostics()
    project = load_project(Path.cwd(), os.environ, context.project.local.for_loader(local=True), diagnostics)
    diagnostics.raise_errors()
    if options.remove_volumes:
        remove_volumes(project)
        return 0
    names = list(options.services)
    pull = options.pull
    if pull and names and names[0] in PULL_POLICIES and names[0] not in project.spec.services:
        pull = names.pop(0) == "always"
    named = set(names or project.spec.services)
    recreate = named if options.force_recreate else set()
    if options.always_recreate_deps:
        recreate = recreate | (project.spec.services.keys() - named)
    run = partial(
        run_project,
        project,
        names,
        diagnostics,
        pull=pull,
        keep_tags=options.pull and not pull,
        builder=requested_builder(options.builder),
        recreate=recreate,
    )
    if not (options.detach or options.wait):
        return run()
    background = BackgroundRun(project.name)
    status = background.start(
        lambda: _reporting_errors(partial(run, background=background)), until_healthy=options.wait
    )
    state = background.state()
    if state is not None:
        for service in state.services.values():
            print(f"{service.service}: {service.state}")
        print("See `manor ps --local` and `manor logs --local`; stop it with `manor down --local`.")
    return status


def _reporting_errors(run: Callable[[], int]) -> int:
    try:
        return run()
    except (ManorError, OSError) as error:
        text = describe_os_error(error) if isinstance(error, OSError) else str(error)
        print(redact_urls(text if isinstance(error, ConfigError) else f"manor up: {text}"), file=sys.stderr)
        return 1
    except Terminated:
        return 143


main = Command(
    "up",
    "Build and run a Compose project on this machine, until Ctrl-C. `manor deploy` runs it on a cluster.",
    _run,
    _arguments,
    cluster=False,
    project=True,
)
