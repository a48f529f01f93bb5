"""Run random operator commands on real nodes on this machine, and check the invariants. Needs root."""

import argparse
import os
import random
import signal
import sys
import time
from pathlib import Path

import msgspec

from manor.config.errors import ManorError
from manor.demo.main import CACHE, exclusive_lock
from tests.sequences import plan
from tests.sequences.model import Step, Violation
from tests.sequences.run import Run
from tests.sequences.testbed import open_testbed

DIRECTORY = CACHE / "sequences"


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.sequences", description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, default=random.randrange(1_000_000), help="default: a random one")
    add("--commands", type=int, default=100, help="not counting failures of nodes (default: %(default)s)")
    add("--replay", type=Path, metavar="FILE", help="play the steps of a saved list instead")
    add("--keep", action="store_true", help="leave the nodes running until the next run")
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("the nodes need root")
    try:
        replayed = options.replay and msgspec.yaml.decode(options.replay.read_bytes(), type=list[Step])
    except (OSError, msgspec.MsgspecError) as error:
        parser.error(f"{options.replay}: {error}")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    saved = DIRECTORY / ("replayed.yaml" if options.replay else f"seed-{options.seed}.yaml")
    with exclusive_lock(DIRECTORY), open_testbed(DIRECTORY / "last", keep=options.keep) as bed:
        run = Run(bed)
        try:
            play(run, replay(run, replayed) if options.replay else generate(run, options), saved)
        except Violation as violation:
            bed.save_journals(run.model.running)
            print(f"{violation}\nthe output of all commands and the nodes' journals are in {bed.directory}")
            return 1
        except KeyboardInterrupt:
            return 130
        finally:
            for counts in (run.played, run.totals):
                print(", ".join(f"{number} {name}" for name, number in sorted(counts.items())))
            print(f"{count_commands(run)} commands held the invariants; to repeat: make sequences REPLAY={saved}")
    return 0


def count_commands(run):
    return sum(number for kind, number in run.played.items() if kind not in plan.FAILURES)


def generate(run, options):
    rng = random.Random(options.seed)
    while count_commands(run) < options.commands:
        yield plan.choose_step(run, rng)


def replay(run, steps):
    for step in steps:
        if plan.is_possible(run, step):
            yield step
        else:
            print(f"skipped, because it is not possible now: {describe(step)}")


def play(run, steps, saved):
    played = []
    for step in steps:
        played.append(step)
        saved.write_bytes(msgspec.yaml.encode(played))
        print(f"{time.strftime('%X')} {len(played):3} {describe(step)}", flush=True)
        run.play(step, plan.action_of(step))


def describe(step):
    words = [step.kind, step.subject, step.node, step.who and f"by {step.who}", step.kill_at and "(to be killed)"]
    return " ".join(filter(None, words))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except ManorError as error:
        sys.exit(f"sequences: {error}")
