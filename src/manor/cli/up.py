"""`manor up`: run the project's Compose file on this machine, without Docker or root."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from manor.cli.runner import Command, Context, Parser
from manor.compose.local.project import remove_volumes, run_project
from manor.compose.parser.loader import load_project
from manor.compose.parser.model import Diagnostics
from manor.config.errors import ConfigError, ManorError
from manor.vagga.errors import Terminated, describe_os_error
from manor.vagga.redaction import redact_urls


def _arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("services", nargs="*", metavar="SERVICE", help="run only these services and their dependencies")
    add("--pull", action="store_true", help="fetch images and base images again")
    add("--remove-volumes", action="store_true", help="delete all of the project's local volumes, and run nothing")


def _run(context: Context) -> int:
    options = context.options
    if options.remove_volumes and options.services:
        context.usage_error("--remove-volumes applies to the whole project; name no service")
    selection = context.project.for_loader(local=True)
    diagnostics = Diagnostics()
    try:
        project = load_project(Path.cwd(), os.environ, selection, diagnostics)
        diagnostics.raise_errors()
        if options.remove_volumes:
            remove_volumes(project)
            return 0
        return run_project(project, options.services, diagnostics, pull=options.pull)
    except (ManorError, OSError) as error:
        text = describe_os_error(error) if isinstance(error, OSError) else str(error)
        print(redact_urls(text if isinstance(error, ConfigError) else f"manor up: {text}"), file=sys.stderr)
        return 1
    except Terminated:
        return 143


main = Command("up", "Build and run a Compose project until Ctrl-C.", _run, _arguments, cluster=False, project=True)
