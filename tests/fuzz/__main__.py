"""Fuzz manor's parsers, one after the other. A failure prints its input and the command that repeats it."""

import argparse
import logging
import random
import sys
import time
import traceback

from tests.failure_log import record_failure
from tests.fuzz.runner import TARGETS, fuzz

CASES_PER_SEED = 300
CASE_CPU_S = 2.0


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("--seconds", type=float, default=60, help="CPU time for each target (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="the first seed (default: random)")
    parser.add_argument("--no-shrink", action="store_true", help="do not minimise a failing input")
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"of {', '.join(TARGETS)}; default all")
    options = parser.parse_args()
    if unknown := set(options.targets) - set(TARGETS):
        parser.error(f"unknown: {', '.join(sorted(unknown))}; known are {', '.join(TARGETS)}")
    logging.disable()
    failed = False
    for name in options.targets or TARGETS:
        until, seed, count = time.process_time() + options.seconds, options.seed, 0
        try:
            while not count or time.process_time() < until:
                count += fuzz(
                    name, seed=seed, cases=CASES_PER_SEED, case_cpu_s=CASE_CPU_S, shrink=not options.no_shrink
                )
                seed += 1
            print(f"{name}: {count} cases passed, seeds {options.seed} to {seed - 1}", flush=True)
        except Exception as error:
            traceback.print_exc()
            print(f"{name}: FAILED; repeat it with `make fuzz TARGET={name} SEED={seed} SECONDS=0`", flush=True)
            record_failure(f"fuzzing {name} with seed {seed}", f"{type(error).__name__}: {error}")
            failed = True
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
