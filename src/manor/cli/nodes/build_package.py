"""`manor package`: build the nodes' Debian package without installing it."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Final

from manor.cli.runner import Command, Context, Parser
from manor.deploy.packaging.deb import BUILT, apparmor_profile, build_package
from manor.deploy.packaging.targets import MACHINES, SYSTEMS, Target, local_target

_PYTHONS: Final = {system.replace(" ", "-"): python for system, python in SYSTEMS.items()}


def _arguments(parser: Parser) -> None:
    add = parser.add_argument
    add("--system", choices=_PYTHONS, help="the nodes' operating system (default: this machine's)")
    add("--architecture", choices=MACHINES, help="the nodes' CPU architecture (default: this machine's)")
    add("--version", metavar="V", help="package version (default: derived from the commit and the content)")
    add(
        "--output", metavar="DIR", type=Path, default=BUILT,
        help="where to write it, replacing older builds (default: ~/.cache/manor/dist, or dist/ in a checkout)",
    )  # fmt: skip
    add("--apparmor-profile", action="store_true", help="only print the AppArmor profile for this installation")


def _run(context: Context) -> None:
    options = context.options
    local = local_target()
    if options.apparmor_profile:
        print(apparmor_profile(Path(sys.executable).parent.resolve()), end="")
        return
    if options.version is not None and not re.fullmatch(r"(\d+:)?\d[A-Za-z0-9.+~-]*(?<!-)", options.version):
        context.usage_error(f"argument --version: {options.version!r} is not a Debian version, such as 1.2.0")
    target = Target(options.architecture or local.architecture, _PYTHONS.get(options.system, local.python))
    if target.architecture not in MACHINES:
        context.usage_error(f"{target.architecture} is not supported; choose another with --architecture")
    print(build_package(target, options.version, options.output))


main = Command(
    "package",
    "Build the Debian package for nodes and print its path.",
    _run,
    _arguments,
    cluster=False,
    epilog="`manor setup` builds the packages that it needs by itself.",
)
