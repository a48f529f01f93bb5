"""`manor package`: build the nodes' Debian package without installing it."""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Sequence
from pathlib import Path

from manor.config.errors import ManorError
from manor.packaging.deb import BUILT, apparmor_profile, build_package
from manor.packaging.targets import MACHINES, SYSTEMS, Target, local_target


def main(argv: Sequence[str] | None = None) -> int:
    pythons, local = {system.replace(" ", "-"): python for system, python in SYSTEMS.items()}, local_target()
    parser = argparse.ArgumentParser(
        prog="manor package",
        description="Build the Debian package for nodes and print its path.",
        epilog="`manor setup` builds the packages that it needs by itself.",
    )
    add = parser.add_argument
    add("--system", choices=pythons, help="the nodes' operating system (default: this machine's)")
    add("--architecture", choices=MACHINES, help="the nodes' CPU architecture (default: this machine's)")
    add("--version", metavar="V", help="package version (default: derived from the commit and the content)")
    add(
        "--output", metavar="DIR", type=Path, default=BUILT,
        help="where to write it, replacing older builds (default: ~/.cache/manor/dist, or dist/ in a checkout)",
    )  # fmt: skip
    add("--apparmor-profile", action="store_true", help="only print the AppArmor profile for this installation")
    options = parser.parse_args(argv)
    if options.apparmor_profile:
        print(apparmor_profile(Path(sys.executable).parent.resolve()), end="")
        return 0
    if options.version is not None and not re.fullmatch(r"(\d+:)?\d[A-Za-z0-9.+~-]*(?<!-)", options.version):
        parser.error(f"argument --version: {options.version!r} is not a Debian version, such as 1.2.0")
    target = Target(options.architecture or local.architecture, pythons.get(options.system, local.python))
    if target.architecture not in MACHINES:
        parser.error(f"{target.architecture} is not supported; choose another with --architecture")
    try:
        print(build_package(target, options.version, options.output))
    except ManorError as error:
        print(f"manor package: {error}", file=sys.stderr)
        return error.exit_status
    return 0
