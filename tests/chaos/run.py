"""Play episodes of faults on a testbed, under traffic, and check the invariants after each."""

import contextlib
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import NamedTuple

from manor.config.errors import ManorError
from tests.chaos import invariants, leaks
from tests.chaos.nodes import DAEMONS, NotApplicable
from tests.chaos.observer import Observer
from tests.chaos.operators import Operators
from tests.chaos.plan import KINDS
from tests.chaos.timeline import clock
from tests.chaos.traffic import Traffic
from tests.waiting import NODE_ERRORS, wait_until

RECOVER_WITHIN_S = 60
ATTEMPTS = 2
NAMES = {1: "availability", 2: "durability", 3: "exclusivity", 4: "truthfulness", 5: "convergence", 6: "no leaks"}
EVENTUALLY = [
    (5, invariants.divergence),
    (5, invariants.silent_jobs),
    (4, invariants.remaining_problems),
    (6, leaks.leaks),
]
ALWAYS = [
    (1, invariants.availability),
    (2, invariants.durability),
    (3, invariants.exclusivity),
    (4, invariants.logged_causes),
    (4, invariants.reported_problems),
    (4, invariants.command_results),
]


class Violation(NamedTuple):
    at: float
    invariant: int
    message: str

    def __str__(self):
        return f"{clock(self.at)} invariant {self.invariant} ({NAMES[self.invariant]}): {self.message}"


@dataclass
class Condition:
    """A time during which a fault held, on one node or on all."""

    name: str
    node: str | None
    start: float
    end: float = float("inf")


@contextlib.contextmanager
def start_run(bed):
    run, stopped = Run(bed), threading.Event()
    tasks = [*run.observer.tasks(), (run.traffic.run,)]
    assert not (found := run.wait_for_none(invariants.divergence, time.time() + 180)), found
    run.baseline = wait_until(lambda: leaks.baseline(bed), "the baseline", within_s=60, tolerate=NODE_ERRORS)
    with ThreadPoolExecutor(len(tasks)) as pool:
        run.background = [pool.submit(*task, stopped) for task in tasks]
        try:
            yield run
        finally:
            stopped.set()


class Run:
    def __init__(self, bed):
        self.bed = bed
        self.observer, self.traffic, self.operators = Observer(bed), Traffic(bed), Operators(bed)
        self.began = time.time()  # of the current episode
        self.injected, self.totals = Counter(), Counter()
        self.recoveries_s = []
        self.baseline, self.background = Counter(), []
        self.orphaned_links = {}  # -> when each was first seen
        self._conditions = []

    @contextlib.contextmanager
    def condition(self, name, node=None):
        self._conditions.append(condition := Condition(name, node and node.name, time.time()))
        try:
            yield
        finally:
            condition.end = time.time()

    def had(self, name, node, start, end):
        """Return a node's conditions of this name that held at some time between the two."""
        own = (one for one in self._conditions if one.name == name and one.node in (None, node))
        return [one for one in own if one.start <= end and start <= one.end]

    def play(self, episode, *, recover_within_s=RECOVER_WITHIN_S):
        """Return the violations, earliest first."""
        with ThreadPoolExecutor(episode.at_once) as pool:
            list(pool.map(self._inject, episode.faults))
        found = list(self._finish_operations())
        ended = time.time()
        self.bed.timeline.add("chaos", "the last fault has ended")
        for number, check in EVENTUALLY:
            found += [
                Violation(time.time(), number, one) for one in self.wait_for_none(check, time.time() + recover_within_s)
            ]
            if check is invariants.divergence:
                self.recoveries_s.append(time.time() - ended)
        for task in self.background:
            assert task.running(), task.result()
        for number, check in ALWAYS:
            try:
                found += [Violation(at, number, message) for at, message in check(self, episode)]
            except ManorError as error:
                found.append(Violation(time.time(), number, str(error)))
        self.began = time.time()
        return sorted(found)

    def wait_for_none(self, check, deadline):
        """Repeat a check until it finds nothing; at the deadline, return what it finds."""
        found = []
        while True:
            try:
                found = list(check(self))
            except (ManorError, OSError, NotApplicable) as error:
                found = [*found[:10], str(error)]
            if not found or time.time() > deadline:
                return found
            time.sleep(0.5)

    def _inject(self, fault):
        """Other faults may have taken the target away. Wait a little for it, then skip this one."""
        for _ in range(ATTEMPTS):
            self.bed.timeline.add("chaos", f"begin {fault}")
            try:
                with self.condition("daemon") if fault.target in DAEMONS else contextlib.nullcontext():
                    KINDS[fault.kind].inject(self, self.bed.nodes[fault.node], fault)
            except NotApplicable as reason:
                self.bed.timeline.add("chaos", f"cannot {fault}: {reason}")
                time.sleep(0.7)
            else:
                self.injected[fault.kind] += 1
                self.bed.timeline.add("chaos", f"end {fault}")
                return
        self.totals["skipped faults"] += 1

    def _finish_operations(self):
        """Repeat interrupted commands, as an operator would. A half-upgraded node comes first."""
        unfinished, self.operators.unfinished = self.operators.unfinished, {}
        for name in sorted(unfinished, key=lambda name: (not name.startswith("repair"), name != "setup")):
            try:
                with self.condition("upgrade") if name == "setup" else contextlib.nullcontext():
                    wait_until(unfinished[name], f"repeating `{name}`", within_s=RECOVER_WITHIN_S, tolerate=NODE_ERRORS)
            except ManorError as error:
                yield Violation(time.time(), 5, str(error))


def describe(run, episode, violations):
    """Return the violations with the episode's faults, and the timeline around the first."""
    first, timeline = violations[0].at, run.bed.timeline
    return "\n".join([
        f"timeline (all of it is in {timeline.path}):", timeline.excerpt(first - 20, first + 10), "",
        f"faults, {episode.at_once} at a time:", *(f"  {fault}" for fault in episode.faults), "",
        *map(str, violations),
    ])  # fmt: skip
