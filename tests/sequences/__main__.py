"""Run random operator commands on real nodes on this machine, and check the invariants. Needs root."""

import argparse
import math
import os
import random
import signal
import sys
import time
from pathlib import Path

import msgspec

from manor.cli.demo.main import CACHE, exclusive_lock
from manor.config.errors import ManorError
from tests.cli.demo.snapshot import installed_tree
from tests.failure_log import record_failure
from tests.sequences import plan
from tests.sequences.model import Step, Violation
from tests.sequences.run import Run
from tests.sequences.testbed import open_testbed

DIRECTORY = CACHE / "sequences"
COMMANDS = 100


def parse_options(arguments):
    parser = argparse.ArgumentParser(prog="python -m tests.sequences", description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, default=random.randrange(1_000_000), help="default: a random one")
    add("--commands", type=int, help=f"not counting failures of nodes (default: {COMMANDS}, or any with --minutes)")
    add("--minutes", type=float, default=math.inf, help="start no new step after this time")
    add("--mix", choices=plan.MIXES, default="all", help="`data` has only projects, volumes and backups, on two nodes")
    add("--replay", type=Path, metavar="FILE", help="play the steps of a saved list instead")
    add("--keep", action="store_true", help="leave the nodes running until the next run")
    add("--resume", action="store_true", help="go on after a run with --keep, without the project of its last step")
    options = parser.parse_args(arguments)
    if not options.minutes > 0:
        parser.error("--minutes must be more than 0")
    if options.commands is None:
        options.commands = COMMANDS if options.minutes == math.inf else math.inf
    if options.resume and not (DIRECTORY / "last/run.pickle").exists():
        parser.error("there is no run to resume; start one with --keep")
    try:
        options.steps = options.replay and plan.read_steps(options.replay)
    except (OSError, msgspec.MsgspecError) as error:
        parser.error(f"{options.replay}: {error}")
    return options


def main():
    options = parse_options(sys.argv[1:])
    if os.geteuid() != 0:
        raise ManorError("the nodes need root")
    deadline = time.monotonic() + 60 * options.minutes
    origin = options.replay or f"seed {options.seed}"
    print(f"playing {origin}", flush=True)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    saved = DIRECTORY / ("replayed.yaml" if options.replay else f"seed-{options.seed}.yaml")
    base = installed_tree if options.mix == "data" else None
    testbed = open_testbed(DIRECTORY / "last", keep=options.keep, resume=options.resume, base=base)
    with exclusive_lock(DIRECTORY), testbed as bed:
        run = Run(bed)
        try:
            if options.resume:
                run.resume()
            steps = replay(run, options.steps) if options.replay else generate(run, options)
            play(run, until(deadline, steps), saved)
        except Violation as violation:
            bed.save_journals(run.model.running)
            print(f"{violation}\nthe output of all commands and the nodes' journals are in {bed.directory}")
            record_failure(f"step {len(run.steps)} of {saved}", str(violation))
            return 1
        except KeyboardInterrupt:
            return 130
        finally:
            if options.keep:
                run.save()
            for counts in (run.played, run.totals):
                print(", ".join(f"{number} {name}" for name, number in sorted(counts.items())))
            print(f"{origin}: {count_commands(run)} commands held the invariants")
            print(f"to repeat: make sequences REPLAY={saved}")
    return 0


def count_commands(run):
    return sum(number for kind, number in run.played.items() if kind not in plan.FAILURES)


def generate(run, options):
    rng = random.Random(options.seed + len(run.steps))
    if options.mix == "data" and not run.model.members:
        yield Step("create", "ann", "node2")
    while count_commands(run) < options.commands:
        yield plan.choose_step(run, rng, plan.MIXES[options.mix])


def replay(run, steps):
    for step in steps:
        if plan.is_possible(run, step):
            yield step
        else:
            print(f"skipped, because it is not possible now: {describe(step)}")


def until(deadline, steps, clock=time.monotonic):
    """Yield the steps that can start before the deadline. One that has started always runs to the end of its checks."""
    for step in steps:
        if clock() >= deadline:
            print("the time is up")
            return
        yield step


def play(run, steps, saved):
    for step in steps:
        run.steps.append(step)
        saved.write_bytes(msgspec.yaml.encode(run.steps))
        print(f"{time.strftime('%X')} {len(run.steps):3} {describe(step)}", flush=True)
        plan.play(run, step)


def describe(step):
    words = [step.kind, step.subject, step.node, step.who and f"by {step.who}", step.kill_at and "(to be killed)"]
    return " ".join(filter(None, words))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except ManorError as error:
        sys.exit(f"sequences: {error}")
