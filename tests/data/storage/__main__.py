"""Inject random faults under PostgreSQL, MariaDB, SQLite and uploads on replicated volumes. Needs root.

No acknowledged write may be lost, there may never be two writers, and writes must resume without an operator.
"""

import argparse
import contextlib
import math
import random
import signal
import tempfile
import time
from collections import Counter
from itertools import islice, takewhile
from pathlib import Path

from manor.deploy.client.connection import Connection
from manor.model.cluster_actions import MoveReplicatedVolume
from tests.data.storage.testbed import SMALL, open_testbed
from tests.failure_log import record_failure

CEPH_ONLY = "tcp dport { 3300, 6800-6831 }"
SHORT_S = (1, 25)  # such a fault may end at any moment of a takeover


@contextlib.contextmanager
def killed(bed, node, unit):
    bed.cluster.run(node, "sh", "-c", f"systemctl kill --kill-whom=main --signal=KILL {unit} || true")
    yield


@contextlib.contextmanager
def moving(bed, node, rng):
    """The source or the target of a move loses power during it."""
    volume = rng.choice(bed.storage().volumes)
    target = rng.choice(bed.others(volume.node))
    Connection(bed.agent(node)).submit(MoveReplicatedVolume(volume=volume.name, node=target))
    time.sleep(rng.uniform(0, 3))
    with bed.powered_off(rng.choice([volume.node, target])):
        yield


# name -> the fault, and whether the other two nodes must serve during it
FAULTS = {
    "power loss": (lambda bed, node, _: bed.powered_off(node), True),
    "pause": (lambda bed, node, _: bed.paused(node), True),
    "partition": (lambda bed, node, _: bed.partitioned(node), True),
    "deaf node": (lambda bed, node, _: bed.partitioned(node, outgoing=False), True),
    "mute node": (lambda bed, node, _: bed.partitioned(node, incoming=False), True),
    "partition of Ceph": (lambda bed, node, _: bed.partitioned(node, only=CEPH_ONLY), True),
    "power loss in a move": (moving, True),
    "power loss of two": (lambda bed, node, _: bed.powered_off(*bed.others(node)), False),
    "power loss of all": (lambda bed, *_: bed.powered_off(*bed.cluster.names), False),
    "full pool": (lambda bed, node, _: bed.full_pool(node), False),
    "killed OSD": (lambda bed, node, _: killed(bed, node, "manor-ceph-osd"), True),
    "killed monitor": (lambda bed, node, _: killed(bed, node, "manor-ceph-mon"), True),
    "killed agent": (lambda bed, node, _: killed(bed, node, "manor-storage"), True),
}


def shuffled_rounds(names, rng):
    """So that even a short run has every kind."""
    while True:
        yield from rng.sample(names, len(names))


def inject(bed, name, rng, *, always_lasts):
    fault, is_survivable = FAULTS[name]
    node = rng.choice(bed.storage().volumes).node
    print(f"{time.strftime('%T')} {name} on {node}", end="", flush=True)
    with fault(bed, node, rng):
        if is_survivable and (always_lasts or name.startswith("killed") or rng.random() < 0.5):
            print(f", writes after {bed.traffic.wait_for_writes():.0f} s", end="", flush=True)
        else:
            time.sleep(rng.uniform(*SHORT_S))
    bed.wait_until_healthy()
    bed.check()
    print(f"; {len(bed.traffic.acknowledged)} writes are intact", flush=True)
    return name


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.data.storage", description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000), help="default: a random one")
    parser.add_argument("--faults", type=int, default=2 * len(FAULTS), help="default: each kind twice")
    parser.add_argument("--minutes", type=float, default=math.inf, help="inject no fault after this time")
    parser.add_argument("--only", action="append", choices=FAULTS, help="this fault, until writes resume; repeatable")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(f"seed {options.seed}", flush=True)
    rng = random.Random(options.seed)
    with tempfile.TemporaryDirectory() as directory, open_testbed(Path(directory), with_databases=True) as bed:
        bed.enable(size="3g")
        bed.deploy(SMALL | {"size": "512m"})
        with bed.traffic.running():
            bed.check()
            deadline = time.monotonic() + 60 * options.minutes
            names = islice(shuffled_rounds(options.only or list(FAULTS), rng), options.faults)
            in_time = takewhile(lambda _: time.monotonic() < deadline, names)
            injected = Counter(inject(bed, name, rng, always_lasts=bool(options.only)) for name in in_time)
    print(f"no violation in {', '.join(f'{count} {name}' for name, count in sorted(injected.items()))}")


if __name__ == "__main__":
    try:
        main()
    except Exception as error:
        record_failure("random faults under replicated volumes", f"{type(error).__name__}: {error}")
        raise
