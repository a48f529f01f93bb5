"""Inject random faults into a cluster of real nodes on this machine, and check six invariants. Needs root."""

import argparse
import os
import random
import signal
import sys
import time
from pathlib import Path

import msgspec

from manor.config.errors import ManorError
from tests.chaos import plan
from tests.chaos.run import describe, start_run
from tests.chaos.testbed import open_testbed
from tests.failure_log import record_failure


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, default=random.randrange(1_000_000), help="default: a random one")
    add("--minutes", type=float, default=10, help="start no episode after this time (default: %(default)s)")
    add("--episode", type=int, default=plan.LENGTH, metavar="N", help="faults between checks (default: %(default)s)")
    add("--replay", type=Path, metavar="FILE", help="inject the faults of a saved list instead")
    add("--name", default="chaos", help="up to 8 characters; runs with different names can share a machine")
    add("--keep", action="store_true", help="leave the cluster running until the next run of this name")
    add("--keep-going", action="store_true", help="continue after a violation, if the cluster has recovered")
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("the nodes need root")
    try:
        episodes = plan.load(options.replay) if options.replay else plan.generate(options.seed, options.episode)
    except (OSError, msgspec.MsgspecError) as error:
        parser.error(f"{options.replay}: {error}")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    origin = options.replay or f"seed {options.seed}"
    print(f"{origin}: deploying to three new nodes", flush=True)
    with open_testbed(options.name, keep=options.keep) as bed, start_run(bed) as run:
        saved = bed.cache / ("replayed.yaml" if options.replay else f"seed-{options.seed}.yaml")
        count = play(run, episodes, options, saved)
    for counts in (run.injected, run.totals):
        print(", ".join(f"{number} {name}" for name, number in sorted(counts.items())))
    print(f"{origin}: {run.injected.total()} faults, {count} violations; to repeat: make chaos REPLAY={saved}")
    return 1 if count else 0


def play(run, episodes, options, saved):
    deadline, played, count = time.monotonic() + 60 * options.minutes, [], 0
    for episode in episodes:
        played.append(episode)
        plan.save(saved, played)
        if violations := run.play(episode):
            report = describe(run, episode, violations)
            print(report)
            record_failure(f"episode {len(played)} of {saved}", report)
        count += len(violations)
        progress = f"{run.injected.total()} faults so far, recovery took {run.recoveries_s[-1]:.0f} s"
        print(f"episode {len(played)}: {progress}, {len(violations)} violations", flush=True)
        if any(one.invariant == 5 or not options.keep_going for one in violations):
            break
        if time.monotonic() > deadline and not options.replay:
            break
    return count


if __name__ == "__main__":
    try:
        sys.exit(main())
    except ManorError as error:
        sys.exit(f"chaos: {error}")
