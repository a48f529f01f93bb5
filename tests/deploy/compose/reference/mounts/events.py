"""The columns of the table: the events that an engine goes through, each applied once to all cases."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

from manor.cli.demo.cluster import CommandFailed
from tests.deploy.compose.reference.mounts.checkout import Checkout, edits_of
from tests.deploy.compose.reference.mounts.probes import Probes
from tests.waiting import wait_until

EVENTS = (
    "start",
    "edit-first",  # a deployment of the user's edit, before the service has written anything
    "crash",
    "restart",
    "reboot",
    "power-cut",
    "redeploy",  # a deployment without a change
    "change",  # a deployment that changes a variable of every service
    "edit",  # a deployment that edits, adds and removes files that the service has left alone
    "edit-written",  # a deployment that edits a file that the service has written to
)
_FIRST_WRITE = EVENTS.index("crash")
# With many more, starts queue up on a small machine, and manor rolls back the deployments whose pause is too long.
_DEPLOYED_INSTANCES_MAX = 30
# sshd drops connections while more than ten have not logged in yet.
_RESTARTS_AT_ONCE = 6
TIMEOUT_S = 300


class Run:
    """Takes cases through the events. An engine has a `cluster` of one node, `deploy` and `restart`.

    Before event number 3, a service's first instance writes the mark `3a`, and its second one `3b`.
    """

    def __init__(self, engine, directory, cases):
        self._engine, self._cluster, self._node = engine, engine.cluster, engine.cluster.names[0]
        self._probes = Probes(engine.cluster)
        disk = self._cluster.spec(self._node).disk
        self._checkouts = [
            Checkout(directory / project, disk, [case for case in cases if case.project == project])
            for project in dict.fromkeys(case.project for case in cases)
        ]
        instances = sum(case.replicas for case in cases)
        self._deployments_at_once = max(1, _DEPLOYED_INSTANCES_MAX * len(self._checkouts) // instances)
        self._instances = {}  # by case: what each of its processes has
        self.failures = []  # of the projects that were dropped, so that the others could go on

    def observe(self):
        """Yield each event with what the instances have after it, by case. An engine may give up cases."""
        for number, event in enumerate(EVENTS):
            if number >= _FIRST_WRITE:
                self._write(number)
            replaced = self._pids() if event in ("crash", "restart", "change") else set()
            self._apply(event)
            self._wait_for_instances(replaced)
            yield event, {case: " | ".join(sorted(views.values())) for case, views in self._instances.items()}

    def _pids(self):
        return {pid for views in self._instances.values() for pid in views}

    def _write(self, number):
        ordered = [sorted(views, key=views.get) for views in self._instances.values()]
        for index, letter in enumerate("ab"):
            self._probes.write([pids[index] for pids in ordered if index < len(pids)], f"{number}{letter}")

    def _apply(self, event):
        if event == "crash":
            self._probes.kill(self._pids())
        elif event in ("reboot", "power-cut"):
            self._reboot(is_orderly=event == "reboot")
        else:
            with ThreadPoolExecutor(_RESTARTS_AT_ONCE if event == "restart" else self._deployments_at_once) as pool:
                commands = {checkout: pool.submit(self._command, checkout, event) for checkout in self._checkouts}
            for checkout, command in commands.items():
                if error := command.exception():
                    self.failures.append(f"{checkout.name}/{event}: {type(error).__name__}: {error}")
                    print(self.failures[-1])
                    checkout.cases.clear()

    def _command(self, checkout, event):
        if not checkout.cases:
            return
        if event == "restart":
            self._engine.restart(checkout)
            return
        checkout.revision += event == "change"
        undo = {case: checkout.edit(case, edits_of(case, event)) for case in checkout.cases}
        self._engine.deploy(checkout, event, undo)

    def _reboot(self, is_orderly):
        if is_orderly:
            # The connection may close before the command returns.
            with contextlib.suppress(CommandFailed):
                self._cluster.run(self._node, "systemctl", "reboot")
            wait_until(lambda: not self._cluster.is_alive(self._node), "the shutdown", within_s=TIMEOUT_S)
        self._cluster.kill_node(self._node)
        self._cluster.start_node(self._node)

    def _wait_for_instances(self, replaced):
        cases = [case for checkout in self._checkouts for case in checkout.cases]
        unsettled = []

        def look():
            found = self._probes.find()
            unsettled[:] = [
                case.name for case in cases if len(found[case.name]) != case.replicas or found[case.name] & replaced
            ]
            if unsettled:
                return False
            views = self._probes.look([pid for case in cases for pid in found[case.name]])
            self._instances = {case: {pid: views[pid] for pid in found[case.name]} for case in cases}
            return True

        wait_until(look, lambda: f"the instances of {unsettled}", within_s=TIMEOUT_S, tolerate=(OSError,))
