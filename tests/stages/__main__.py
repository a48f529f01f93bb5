"""Choose the stages for `make nightly`, `test-all` or `test-changed`, and give them to scripts/run-stages."""

import argparse
import contextlib
import datetime
import fcntl
import io
import os
import random
import shlex
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.stages.coverage import covering_tests, unlisted_paths
from tests.stages.inputs import Checkout, list_files
from tests.stages.results import DIRECTORY, OLDEST
from tests.stages.selection import traits
from tests.stages.table import BY_TARGET, STAGES, Schedule, home_of, is_below

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / DIRECTORY
DIGEST = f"{shlex.quote(sys.executable)} -m tests.stages digest"
# The longest tests take half an hour, so a night ends within three hours.
NIGHT_MINUTES = 150
# They change what a single stage runs, so they must not reach one whose result is remembered.
STAGE_VARIABLES = (
    "COMMANDS", "DEBIAN", "FAULTS", "MINUTES", "MIX", "NODES", "REPLAY", "RESTORES", "SECONDS", "SEED", "SEEDS",
    "TARGET",
)  # fmt: skip


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.stages", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    night = commands.add_parser("nightly", help="the nightly stages, then those whose results are oldest")
    night.add_argument("targets", nargs="*", type=stage_named, help="only these")
    night.add_argument("--minutes", type=float, default=NIGHT_MINUTES, help="start nothing after this time")
    commands.add_parser("all", help="every stage that has not passed on the same inputs")
    commands.add_parser("status", help="list those")
    commands.add_parser("changed", help="the tests outside `make test` that cover a change").add_argument("base")
    commands.add_parser("digest", help="of the inputs of a stage").add_argument("line", help="`make TARGET ...`")
    options = parser.parse_args()
    if os.environ.get("ARGS"):
        parser.error("ARGS is for a single stage, as in `make test-slow ARGS=...`")
    os.chdir(ROOT)
    for name in ("MAKEFLAGS", *STAGE_VARIABLES):
        os.environ.pop(name, None)
    match options.command:
        case "nightly":
            until = round(time.time() + 60 * options.minutes)
            lines = nightly_commands(options.targets or STAGES, RESULTS, datetime.date.today())
            if not options.targets:
                lines.insert(sum(stage.schedule is Schedule.NIGHTLY for stage in STAGES), "--optional")
            run_stages("--resume", RESULTS, DIGEST, "--until", until, *lines, pytest_options=[f"--until={until}"])
        case "all":
            run_stages("--resume", RESULTS, DIGEST, "make lint", *map(command_of, STAGES))
        case "status":
            run_stages("--status", RESULTS, DIGEST, "make lint", *map(command_of, STAGES))
        case "changed":
            run_changed(options.base)
        case "digest":
            print(digest_of(Checkout(ROOT), options.line.split()[1]))


def stage_named(target):
    targets = [stage.target for stage in STAGES if stage.schedule is not Schedule.CI]
    if target not in targets:
        raise argparse.ArgumentTypeError(f"{target} is no stage of a night; there are {', '.join(targets)}")
    return BY_TARGET[target]


def command_of(stage):
    return f"make {stage.target}" + (f" MINUTES={stage.minutes}" if stage.minutes else "")


def nightly_commands(stages, results, day):
    """Each day has its own seed, so a run that was interrupted continues, and the next night tries something new."""
    seed = random.Random(day.isoformat()).randrange(1, 1_000_000)

    def oldest_result(stage):
        mark = results / stage.target / OLDEST
        return mark.stat().st_mtime if mark.exists() else 0

    nightly = [stage for stage in stages if stage.schedule is Schedule.NIGHTLY]
    rotating = sorted((stage for stage in stages if stage.schedule is Schedule.ROTATION), key=oldest_result)
    return [command_of(stage) + (f" SEED={seed}" if stage.program else "") for stage in [*nightly, *rotating]]


def digest_of(checkout, target):
    if target not in BY_TARGET:
        return checkout.digest(checkout.files)
    stage = BY_TARGET[target]
    entries = [stage.program] if stage.program else []
    if stage.kind:
        entries += [test for test in checkout.tests if is_below(test, stage.paths)]
    return checkout.digest(checkout.product.union(*map(checkout.test_code, entries)))


def run_changed(base):
    try:
        changed = list_files(ROOT, "diff", "--name-only", "--no-renames", "--merge-base", base, "--")
    except subprocess.CalledProcessError:
        sys.exit(f"cannot compare with {base}; set BASE to a branch or commit")
    changed |= list_files(ROOT, "ls-files", "--others", "--exclude-standard")
    if unlisted := unlisted_paths(changed):
        print(f"every test is selected, because tests/stages/coverage.py has no row for {unlisted[0]}", flush=True)
    files = files_by_stage(covering_tests(Checkout(ROOT), changed))
    lines = []
    RESULTS.mkdir(exist_ok=True)
    for stage in STAGES:
        if stage.target != "test" and stage in files:
            listing = RESULTS / f"{stage.target}.changed"
            listing.write_text("".join(f"{path}\n" for path in sorted(files[stage])))
            print(f"{stage.target}: {' '.join(sorted(files[stage]))}", flush=True)
            lines.append(f"make {stage.target} ARGS=@{listing.relative_to(ROOT)}")
    if not lines:
        print(f"`make test` has all tests that cover the changes since {base}")
        return
    run_stages(*lines)


def files_by_stage(test_files):
    files = {}

    class Collector:
        def pytest_collection_finish(self, session):
            for path, markers in map(traits, session.items):
                files.setdefault(home_of(path, markers), set()).add(path)

    environment = os.environ.copy()  # conftest.py changes it
    with contextlib.redirect_stdout(io.StringIO()) as output:
        has_failed = test_files and pytest.main(["--collect-only", "-qqq", *sorted(test_files)], plugins=[Collector()])
    if has_failed:
        sys.exit(f"{output.getvalue()}cannot collect the tests")
    os.environ.clear()
    os.environ.update(environment)
    return files


def exclude_other_runs(results):
    """Hold a lock until the stages have ended: two runs would starve each other, and share their results."""
    results.mkdir(exist_ok=True)
    lock = os.open(results / "lock", os.O_WRONLY | os.O_CREAT, 0o644)
    os.set_inheritable(lock, True)
    try:
        fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # unlike `flock`, it passes to no daemon that a stage starts
    except BlockingIOError:
        sys.exit(f"another run uses {results}; wait for it to end")


def run_stages(*arguments, pytest_options=()):
    if arguments[0] != "--status":
        exclude_other_runs(RESULTS)
    os.environ["PYTEST_ADDOPTS"] = shlex.join([f"--results={RESULTS}", *pytest_options])
    os.execv("scripts/run-stages", ["scripts/run-stages", *map(str, arguments)])


if __name__ == "__main__":
    main()
