"""`manor up`: run the project's Compose file on this machine, without Docker or root."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from manor.compose.local.project import remove_volumes, run_project
from manor.compose.parser.loader import Selection, load_project
from manor.compose.parser.model import Diagnostics
from manor.config.errors import ConfigError, ManorError
from manor.vagga.errors import Terminated, describe_os_error
from manor.vagga.redaction import redact_urls


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="manor up", description="Build and run a Compose project until Ctrl-C.")
    add = parser.add_argument
    add("services", nargs="*", metavar="SERVICE", help="run only these services and their dependencies")
    add("-f", "--file", action="append", default=[], type=Path, help="use this Compose file; may be repeated")
    add("--env-file", action="append", default=[], type=Path, metavar="FILE", help="read this file instead of .env")
    add("--profile", action="append", default=[], metavar="NAME", help="also run the services of this profile")
    add("-p", "--project-name", metavar="NAME", help="the project's name, which selects its volumes")
    add("--pull", action="store_true", help="fetch images and base images again")
    add("--remove-volumes", action="store_true", help="delete all of the project's local volumes, and run nothing")
    options = parser.parse_args(argv)
    if options.remove_volumes and options.services:
        parser.error("--remove-volumes applies to the whole project; name no service")
    selection = Selection(
        files=options.file, env_files=options.env_file, profiles=options.profile, name=options.project_name,
        local=True, scheduled=True,
    )  # fmt: skip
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
    except KeyboardInterrupt:
        return 130
    except Terminated:
        return 143
