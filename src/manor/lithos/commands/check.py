"""lithos_check: validate the configuration and report every problem with file, line and column."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

from manor.config.dialect import LITHOS
from manor.config.findings import warning_text
from manor.config.loader import read_bounded
from manor.lithos.commands.options import add_config, is_verbose, parser, run_reporting_errors
from manor.lithos.errors import Fatal
from manor.lithos.master.bootstrap import read_master_config, require_sandbox
from manor.lithos.validation.machine_config import Alternate
from manor.lithos.validation.report import check, check_container_file

PROGRAM = "lithos_check"


def main(argv: Sequence[str] | None = None) -> int:
    options = parse_options(argv)
    return run_reporting_errors(PROGRAM, lambda: run(options))


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    made = parser(PROGRAM, "Check the configuration of this machine, or container configs by themselves.")
    add_config(made, "-C", "--config")
    made.add_argument("-v", "--verbose", action="store_true", help="list the files checked and relaxed sandbox options")
    made.add_argument("--sandbox", metavar="NAME", help="the sandbox that --alternate-config applies to")
    made.add_argument(
        "--alternate-config", type=Path, metavar="FILE", help="check FILE in place of the sandbox's processes file"
    )
    made.add_argument(
        "--check-container",
        type=Path,
        action="append",
        metavar="FILE",
        help="check only this container config (repeatable)",
    )
    return made.parse_args(argv)


def run(options: argparse.Namespace) -> int:
    verbose = options.verbose or is_verbose()
    if options.check_container:
        return _check_containers(options.check_container, verbose=verbose)
    if options.alternate_config is not None and options.sandbox is None:
        raise Fatal("--alternate-config needs --sandbox")
    _, places = read_master_config(options.config)
    if options.sandbox is not None:
        require_sandbox(places, options.sandbox)
    alternate = None
    if options.alternate_config is not None:
        text = read_bounded(options.alternate_config, str(options.alternate_config), LITHOS)
        alternate = Alternate(options.sandbox, str(options.alternate_config), text)
    report = check(places, alternate, print if verbose else lambda _: None)
    return _print_problems(report.all_errors, report.warnings)


def _check_containers(paths: Sequence[Path], *, verbose: bool) -> int:
    failed = 0
    for path in paths:
        if verbose:
            print(f"container config {path}")
        failed |= _print_problems(*check_container_file(path))
    return failed


def _print_problems(errors: Sequence[str], warnings: Iterable[str]) -> int:
    for line in (*map(warning_text, warnings), *errors):
        print(line, file=sys.stderr)
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
