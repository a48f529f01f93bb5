"""Play steps on a testbed, with a client that writes meanwhile, and check the invariants after each."""

import contextlib
import itertools
import pickle
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from manor.cli.demo.wait import WaitTimeout
from manor.config.errors import ManorError
from manor.deploy.provision.forgetting import read_view
from manor.model.schedule_parts import Schedule
from manor.model.volumes.operation import running_on
from tests.sequences import bystander, invariants, servers
from tests.sequences.model import ROLES, Invariant, Model, Step, Violation, is_in_memory, project_name
from tests.waiting import NODE_ERRORS, wait_until

COMMAND_WITHIN_S = 420
SETTLE_WITHIN_S = 200  # a lock's lease is 90 s, and nodes fetch the cluster record every two minutes
POLL_S = 0.4
WRITE_EVERY_S = 0.25
OTHERS_EVERY = 8  # of these rounds, for the projects that the step does not name
FIRST_DURATION_S = 4.0  # assumed for a command that has not run yet


def _failure(who, done):
    """Describe a command that ended with an unexpected status, or with a traceback."""
    invariant = Invariant.CREDENTIALS if done.returncode else Invariant.RESULTS
    return invariant, f"{who}: manor {' '.join(done.args)}: status {done.returncode}\n{done.stdout}"


class Run:
    """Methods raise Violation."""

    def __init__(self, bed):
        self.bed, self.model = bed, Model()
        self.observer_token = None  # a viewer's, which is never revoked
        self.step = Step("start")
        self.steps = []  # for a replay
        self.may_stop = set()  # what the current step gives a reason to stop; see `needless_restarts`
        self.failed_repetitions = []  # of the current step's killed commands; they may explain a violation
        self.sessions = {}  # see `bystander.py`
        self.played, self.totals = Counter(), Counter()
        self._durations_s = {}
        self._numbers = itertools.count(1)

    def next_number(self):
        return next(self._numbers)

    def next_row(self):
        return f"row-{self.next_number():06}"

    def save(self):
        state = (self.model, self.observer_token, self.steps, self.played, self.totals, self.next_number())
        (self.bed.directory / "run.pickle").write_bytes(pickle.dumps(state))

    def resume(self):
        """Go on from `save`. The project of the last step is in an unknown state, so it is deleted."""
        state = pickle.loads((self.bed.directory / "run.pickle").read_bytes())
        self.model, self.observer_token, self.steps, self.played, self.totals, number = state
        self._numbers = itertools.count(number)
        self.step = self.steps[-1]
        self.totals["resumptions"] += 1
        name = project_name(self.step.subject or "")
        if name in self.model.projects:
            self.discard(name)

    def discard(self, name):
        """Delete a project that has violated an invariant, and forget what was seen of it."""
        project = self.model.projects[name]
        self.once("down", "-p", name, "-v", "--yes", statuses=(0, 1))
        project.keys.clear()
        self.model.discard(project)

    def observe(self, node=None):
        return self.bed.agent(node or min(self.model.current or self.model.up), self.observer_token)

    def play(self, step, action, *, settle_within_s=SETTLE_WITHIN_S):
        self.failed_repetitions = []
        try:
            self._play(step, action, settle_within_s)
        except Violation as violation:
            raise Violation(*self.failed_repetitions, *violation.findings) from None

    def _play(self, step, action, settle_within_s):
        bed, model = self.bed, self.model
        self.step = step
        bed.timeline.add("step", repr(step))
        before = bed.instances(model.current)
        self.may_stop = {(node, f"{name}/web") for node in model.drained for name in model.projects}
        drained = set(model.drained)
        with servers.watching(bed.nodes.values()):
            action(self, step)
            self.settle(settle_within_s)
        self.may_stop |= {(node, bystander.SERVICE) for node in drained | self.model.drained}
        self.require_none(invariants.needless_restarts(before, bed.instances(self.model.running), self.may_stop))
        self.require_none(bystander.disturbances(self))
        self.write_rows(self.model.deployed)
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
            self._note_history()

    def _note_history(self):
        roles = self.observe().get("/v1/roles")
        for project in self.model.deployed:
            role = roles[project.name]
            history = project.history | {role["version"]: project.release}
            project.history = {version: history[version] for version in history if version in role["versions"]}

    def require_none(self, findings):
        if findings := list(findings):
            raise Violation(*findings)

    def require(self, condition, message):
        """Check what a command has just reported."""
        if not condition:
            raise Violation((Invariant.RESULTS, f"after {self.step.kind}: {message}"))

    def require_soon(self, invariant, failure, condition, within_s=SETTLE_WITHIN_S):
        """Return the condition's first result. `failure` says what is the case if there is none in time."""
        try:
            return wait_until(condition, failure, within_s=within_s, tolerate=NODE_ERRORS)
        except WaitTimeout as timeout:
            raise Violation((invariant, str(timeout))) from None

    def power_off(self, node):
        """Redis loses what it has not saved, as its settings allow."""
        self.bed.kill(node)
        for key in filter(is_in_memory, self.model.volumes_on(node)):
            volume = self.model.volumes[key]
            volume.unconfirmed |= volume.rows - self.bed.stored_rows(node, key)
            volume.rows -= volume.unconfirmed

    # The operators.

    def manor(self, *words, statuses=(0,)):
        """Run the step's command. If the step kills it, it is repeated, and may then find nothing left to do."""
        done = self.attempt(*words, statuses=statuses)
        if done.returncode == -signal.SIGKILL:
            self._wait_for_leftovers()
            done = self.once(*words, statuses=(*statuses, 1))
            if done.returncode not in statuses and self._has_leftovers():  # its last request was still on its way
                self._wait_for_leftovers()
                done = self.once(*words, statuses=(*statuses, 1))
            if done.returncode not in statuses:
                self.failed_repetitions.append(_failure(self.step.who, done))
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

    def once(self, *words, statuses=(0,), kill_after_s=COMMAND_WITHIN_S, program="manor"):
        who, words = self.step.who, list(map(str, words))
        variables = {"VERWALTER_TOKEN": self.model.tokens[who]} if who in ROLES else {}
        done = self.bed.manor(who, words, kill_after_s=kill_after_s, variables=variables, program=program)
        self.totals["invocations of manor"] += 1
        if done.returncode not in statuses or "Traceback" in done.stdout:
            raise Violation(_failure(who, done))
        return done

    def _wait_for_leftovers(self):
        """The locks, operations and updates of a killed command end by themselves."""
        deadline = time.monotonic() + SETTLE_WITHIN_S
        while time.monotonic() < deadline and self._has_leftovers():
            time.sleep(POLL_S)

    def _has_leftovers(self):
        try:
            pins, roles = read_view(self.observe()).pins, self.observe().get("/v1/roles")
            operations = Schedule(self.observe().get("/v1/schedule")["data"]).operations
        except ManorError:  # the command has stopped this node
            return False
        is_busy = running_on(pins, operations) or any(pin.lock for pin in pins.values())
        return bool(is_busy) or any(role.get("update") for role in roles.values())

    # The client.

    def request_at_once(self, project, new_row=""):
        """Send one request to the database's node, with no time to settle, and return the response."""
        nodes = {instance.node for instance in self.bed.databases(project, self.model.current)}
        response = self.bed.request_rows(min(nodes), project.name, new_row) if nodes else None
        if response is None:
            raise Violation((Invariant.SERVING, f"after {self.step.kind}, {project.database} does not respond"))
        return response

    def require_serving(self, project):
        if project.count:
            response = self.request_at_once(project)
            invariants.require_fresh(project.key, self.model.volumes[project.key], response, "its node")

    def note_restarted(self, key):
        """A command has stopped and started a volume's database. A repeated one may have had nothing to wait for."""
        self.may_stop |= self.model.database_of(key)
        if self.model.database_of(key) and self.step.kill_at is None:
            self.require_serving(self.model.projects[project_name(key)])

    def write_rows(self, projects):
        """Add a row to each of their databases that runs."""
        nodes = sorted(self.model.current)
        for project in projects:
            if not self.model.is_available(project.key):
                continue
            volume = self.model.volumes[project.key]
            node = nodes[(len(volume.rows) + len(volume.unconfirmed)) % len(nodes)]
            row = self.next_row()
            response = self.bed.request_rows(node, project.name, row)
            if response is None:
                volume.unconfirmed.add(row)
                continue
            volume.rows.add(row)
            self.totals[f"acknowledged writes to {project.application.engine.value}"] += 1
            invariants.require_fresh(project.key, volume, response, node)

    @contextlib.contextmanager
    def writing(self):
        """Keep writing during a command that must lose nothing. The model must not change meanwhile."""
        done = threading.Event()
        deployed = self.model.deployed
        named = [project for project in deployed if project.name == project_name(self.step.subject or project.name)]

        def write():
            rounds = itertools.count(1)
            while not done.wait(WRITE_EVERY_S):
                self.write_rows(named if next(rounds) % OTHERS_EVERY else deployed)

        with ThreadPoolExecutor(1) as pool:
            client = pool.submit(write)
            try:
                yield
            finally:
                done.set()
            client.result()
