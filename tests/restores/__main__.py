"""Restore a site to random moments on real nodes on this machine, and compare it with a ledger. Needs root."""

import argparse
import math
import os
import random
import signal
import sys
import time
from pathlib import Path

from manor.cli.demo.main import CACHE, exclusive_lock
from manor.config.errors import ManorError
from manor.host.kernel.files import remove_tree
from tests.failure_log import record_failure
from tests.restores import faults
from tests.restores.rollbacks import RollbackTrial
from tests.restores.shop import open_shop
from tests.restores.site import open_site
from tests.restores.trial import Trial

DIRECTORY = CACHE / "restores"
RESTORES = 30
_RESTORES_PER_FAULT = 2


def parse_options(arguments):
    parser = argparse.ArgumentParser(prog="python -m tests.restores", description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, default=random.randrange(1_000_000), help="default: a random one")
    add("--restores", type=int, help=f"default: {RESTORES}, or any number with --minutes")
    add("--minutes", type=float, default=math.inf, help="start no new step after this time")
    add("--nodes", type=int, choices=(1, 3), help="default: 1 with an even seed, and 3 with an odd one")
    add("--keep-going", action="store_true", help="go on after a wrong restore")
    add("--directory", type=Path, default=DIRECTORY, help="for the logs; trials that run at once need one each")
    add("--rollbacks", action="store_true", help="roll back with data and undo that, instead of restoring moments")
    add("--first-release", action="store_true", help="the checkout's manor is 1.0.0, which takes whole seconds")
    options = parser.parse_args(arguments)
    if options.restores is None:
        options.restores = RESTORES if options.minutes == math.inf else math.inf
    if not (options.minutes > 0 and options.restores > 0):
        parser.error("--minutes and --restores must be more than 0")
    options.nodes = options.nodes or (3 if options.seed % 2 else 1)
    return options


def main():
    options = parse_options(sys.argv[1:])
    if os.geteuid() != 0:
        raise ManorError("the nodes need root")
    deadline = time.monotonic() + 60 * options.minutes
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    command = f"make restores SEED={options.seed} NODES={options.nodes}{' ARGS=--rollbacks' * options.rollbacks}"
    directory = options.directory / "last"
    print(f"{command}\nthe running counts and the commands' output are in {directory}", flush=True)
    with exclusive_lock(options.directory):
        remove_tree(directory)
        if options.rollbacks:
            return roll_back(directory, options, deadline)
        with open_site(directory, options.nodes, options.seed) as site:
            trial = Trial(site, options.seed, is_first_release=options.first_release)
            try:
                for _ in play(trial, options.nodes, options.seed):
                    (directory / "counts").write_text(f"{trial.describe_counts()}\n")
                    is_over = trial.restores >= options.restores or time.monotonic() > deadline
                    if is_over or (trial.wrong and not options.keep_going):
                        break
            except Exception as error:
                record_failure(f"step {trial.step} of `{command}`", str(error))
                print(f"step {trial.step} of `{command}` did not end", flush=True)
                raise
            finally:
                print(trial.describe_counts(), flush=True)
    for step, wrong in trial.wrong[:1]:
        print(f"step {step} of `{command}`: {wrong.kind}: {wrong.detail}")
        record_failure(f"step {step} of `{command}`", f"{wrong.kind}: {wrong.detail}")
    return 1 if trial.wrong else 0


def roll_back(directory, options, deadline):
    """Take random steps until the first wrong result, which raises AssertionError."""
    with open_shop(directory, options.nodes) as shop:
        trial = RollbackTrial(shop, options.seed)
        try:
            while trial.counts["steps"] < options.restores and time.monotonic() < deadline:
                trial.step()
                (directory / "counts").write_text(f"{trial.describe_counts()}\n")
        finally:
            print(trial.describe_counts(), flush=True)
    return 0


def play(trial, node_count, seed):
    """Yield after each fault and each restore."""
    for fault in faults.in_random_order(random.Random(f"{seed} faults"), node_count):
        trial.inject(fault)
        yield
        for _ in range(_RESTORES_PER_FAULT):
            trial.restore(trial.draw_moment())
            yield


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
    except ManorError as error:
        sys.exit(f"restores: {error}")
