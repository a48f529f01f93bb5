"""Play steps on a testbed, with a client that writes meanwhile, and check the invariants after each."""

import contextlib
import itertools
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from manor.config.errors import ManorError
from manor.provision.forgetting import read_view
from manor.volumes.operation import read_operations, running_on
from tests.sequences import bystander, invariants
from tests.sequences.model import CI, Invariant, Model, Step, Violation

COMMAND_WITHIN_S = 420
SETTLE_WITHIN_S = 200  # a lock's lease is 90 s, and nodes fetch the cluster record every two minutes
POLL_S = 0.4
WRITE_EVERY_S = 0.4
FIRST_DURATION_S = 4.0  # assumed for a command that has not run yet


class Run:
    """Methods raise Violation."""

    def __init__(self, bed):
        self.bed, self.model = bed, Model()
        self.observer_token = None  # a viewer's, which is never revoked
        self.step = Step("start")
        self.may_stop = set()  # what the current step gives a reason to stop; see `needless_restarts`
        self.sessions = {}  # see `bystander.py`
        self.played, self.totals = Counter(), Counter()
        self._durations_s = {}
        self._numbers = itertools.count(1)

    def next_number(self):
        return next(self._numbers)

    def observe(self, node=None):
        return self.bed.agent(node or min(self.model.current or self.model.up), self.observer_token)

    def play(self, step, action, *, settle_within_s=SETTLE_WITHIN_S):
        bed, model = self.bed, self.model
        self.step = step
        bed.timeline.add("step", repr(step))
        before = bed.instances(model.current)
        self.may_stop = {(node, f"{name}/web") for node in model.drained for name in model.projects}
        drained = set(model.drained)
        action(self, step)
        self.may_stop |= {(node, bystander.SERVICE) for node in drained | model.drained}
        self.settle(settle_within_s)
        self.require_none(invariants.needless_restarts(before, bed.instances(model.running), self.may_stop))
        self.require_none(bystander.disturbances(self))
        self.write_rows()
        self.played[step.kind] += 1

    def settle(self, within_s=SETTLE_WITHIN_S):
        bed, model = self.bed, self.model
        self.require_none(invariants.lost_rows(bed, model))
        deadline = time.monotonic() + within_s
        while time.monotonic() < deadline and next(invariants.divergence(self), None):
            time.sleep(POLL_S)
        if time.monotonic() >= deadline:
            self.require_none(invariants.divergence(self))
        self.require_none(invariants.lost_rows(bed, model))
        if model.has_majority:
            model.current = model.up

    def require_none(self, findings):
        if findings := list(findings):
            raise Violation(*findings)

    def require(self, condition, message):
        """Check what a command has just reported."""
        if not condition:
            raise Violation((Invariant.RESULTS, f"after {self.step.kind}: {message}"))

    # The operators.

    def manor(self, *words, statuses=(0,)):
        """Run the step's command. If the step kills it, it is repeated, and may then find nothing left to do."""
        done = self.attempt(*words, statuses=statuses)
        if done.returncode == -signal.SIGKILL:
            self._wait_for_leftovers()
            done = self.once(*words, statuses=(*statuses, 1))
        return done

    def attempt(self, *words, statuses=(0,)):
        """Run the step's command, and kill it if the step says so."""
        began, step = time.monotonic(), self.step
        if step.kill_at is None:
            done = self.once(*words, statuses=statuses)
            self._durations_s[step.kind] = time.monotonic() - began
            return done
        after_s = step.kill_at * self._durations_s.get(step.kind, FIRST_DURATION_S)
        done = self.once(*words, statuses=(*statuses, -signal.SIGKILL), kill_after_s=after_s)
        self.totals["killed commands"] += done.returncode == -signal.SIGKILL
        return done

    def once(self, *words, statuses=(0,), kill_after_s=COMMAND_WITHIN_S):
        who = self.step.who
        variables = {"VERWALTER_TOKEN": self.model.tokens[CI]} if who == CI else {}
        done = self.bed.manor(who, list(map(str, words)), kill_after_s=kill_after_s, variables=variables)
        self.totals["invocations of manor"] += 1
        if done.returncode not in statuses or "Traceback" in done.stdout:
            invariant = Invariant.CREDENTIALS if done.returncode else Invariant.RESULTS
            raise Violation((invariant, f"{who}: manor {' '.join(done.args)}: status {done.returncode}\n{done.stdout}"))
        return done

    def _wait_for_leftovers(self):
        """The locks, operations and updates of a killed command end by themselves."""
        deadline = time.monotonic() + SETTLE_WITHIN_S
        while time.monotonic() < deadline:
            try:
                pins, roles = read_view(self.observe()).pins, self.observe().get("/v1/roles")
                operations = read_operations(self.observe().get("/v1/schedule")["data"])
            except ManorError:  # the command has stopped this node
                return
            is_busy = running_on(pins, operations) or any(pin.lock for pin in pins.values())
            if not is_busy and not any(role.get("update") for role in roles.values()):
                return
            time.sleep(POLL_S)

    # The client.

    def write_rows(self):
        """Add a row to each database that runs."""
        model = self.model
        for project in model.deployed:
            volume, row = model.volumes[project.key], str(self.next_number())
            nodes = sorted(model.current)
            if model.is_available(project.key):
                node = nodes[int(row) % len(nodes)]
                volume.unconfirmed.add(row)
                if (served := self.bed.request_rows(node, project.name, row)) is not None:
                    volume.rows.add(row)
                    self.totals["acknowledged rows"] += 1
                    invariants.require_fresh(project.key, volume, served, node)

    @contextlib.contextmanager
    def writing(self):
        """Keep writing during a command that must lose nothing. The model must not change meanwhile."""
        done = threading.Event()

        def write():
            while not done.wait(WRITE_EVERY_S):
                self.write_rows()

        with ThreadPoolExecutor(1) as pool:
            client = pool.submit(write)
            try:
                yield
            finally:
                done.set()
            client.result()
