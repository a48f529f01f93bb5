"""`!Supervise`: run several commands together and stop them together.

This is the policy for `supervisor.py`: all children start at once, and `ExitPolicy` implements the modes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING

from manor.host.container.launch import LaunchFailed, LaunchOptions
from manor.vagga.build.garbage_collection import widest_maps
from manor.vagga.errors import is_quiet
from manor.vagga.project.config import BridgeCommand, Supervise
from manor.vagga.run.arguments import PREFIX, Call
from manor.vagga.run.invocation import plan_for
from manor.vagga.run.supervisor import NOT_STARTED, STOP_SIGNALS, Child, ForegroundSupervisor
from manor.vagga.warm_start import runner

if TYPE_CHECKING:
    from manor.vagga.run.network import Network
    from manor.vagga.session import Session
    from manor.vagga.warm_start.runner import CommandPlan


@dataclass(slots=True)
class ExitPolicy:
    """Decides when the group stops. `status` is set once all remaining children must be stopped."""

    mode: str
    left: set[str]
    status: int | None = None
    _first_failure: int = 0

    def ended(self, name: str, status: int) -> None:
        """Record that a child has exited."""
        self.left.discard(name)
        self._first_failure = self._first_failure or status
        if self.status is not None:
            return
        if self.mode == "stop-on-failure":
            self.status = status
        elif (self.mode == "wait-all-successful" and status != 0) or not self.left:
            self.status = self._first_failure


def supervise(session: Session, call: Call) -> int:
    """Run the selected children until the mode says to stop, and return the exit status."""
    command = call.command
    assert isinstance(command, Supervise)
    bridges = [name for name in call.chosen if isinstance(command.children[name], BridgeCommand)]

    def run(network: Network | None) -> int:
        names = [*(name for name in call.chosen if name not in bridges), *bridges]  # bridge commands need the nodes
        plans = {name: plan_for(session, Call(name, call.chosen[name], (), dict(call.given))) for name in names}
        return asyncio.run(_Group(session, call, plans, network).run())

    if not bridges and not any(child.network for child in call.chosen.values()):
        return run(None)
    from manor.vagga.run.network import with_network

    return with_network(widest_maps(session.images), call.chosen, run)


class _Group(ForegroundSupervisor):
    """The children of one `!Supervise`."""

    signals = (*STOP_SIGNALS, signal.SIGTSTP)

    def __init__(self, session: Session, call: Call, plans: dict[str, CommandPlan], network: Network | None) -> None:
        assert isinstance(call.command, Supervise)
        super().__init__(list(plans))
        self._session = session
        self._call = call
        self._command = call.command
        self._plans = plans
        self._network = network
        self._policy = ExitPolicy(call.command.mode, set(plans))
        self._ignored = runner.ignored_signals()
        self._stop_signal = signal.SIGTERM

    async def run(self) -> int:
        if self._network is not None:
            asyncio.get_running_loop().add_reader(self._network.question, self._network.obey)
        return await super().run()

    async def supervise(self, name: str) -> None:
        if self.stopping.is_set():
            return
        plan = self._plans[name]
        with contextlib.ExitStack() as held:
            try:
                exited = held.enter_context(self.start(self._child(name, plan)))
            except (LaunchFailed, OSError) as error:
                print(f"vagga: {name}: {runner.explain_launch_error(error, [plan])}", file=sys.stderr, flush=True)
                self.stop(NOT_STARTED)
                return
            finally:
                if plan["socket"] is not None:
                    os.close(plan["socket"])
            status = await exited
        if not self.stopping.is_set():
            how = f"was killed by signal {status - 128}" if status > 128 else f"exited with status {status}"
            _report(f"`{name}` {how}")
            self._policy.ended(name, status)
            if self._policy.status is not None:
                self.stop(self._policy.status)

    async def shut_down(self) -> None:
        self.send(self._stop_signal)
        await asyncio.sleep(grace_s := self._command.kill_unresponsive_after)
        if self.running:
            _report(f"still running after {grace_s:g} s, killed: {', '.join(self.running)}")
            self.send(signal.SIGKILL)

    def on_signal(self, number: int) -> None:
        if number == signal.SIGTSTP:
            self.send(signal.SIGTSTP)
            os.kill(os.getpid(), signal.SIGSTOP)
            self.send(signal.SIGCONT)
        elif self.stopping.is_set():
            self.send(signal.SIGKILL)
        else:
            self._stop_signal = signal.SIGINT if number == signal.SIGINT else signal.SIGTERM
            self.stop(128 + number)

    def _child(self, name: str, plan: CommandPlan) -> Child:
        interactive = self._call.chosen[name].interactive
        plan["given"] = {**plan["given"], "VAGGA_COMMAND": self._call.name, "VAGGA_SUBCOMMAND": name}
        container = runner.prepared(plan, (), self._session.project.inner, ())
        container["group"] = "caller" if interactive else "own"
        passed = {} if plan["socket"] is None else {3: plan["socket"]}
        options = LaunchOptions(passed=passed, ids=plan["ids"], ignored=self._ignored)
        command = self._command.children[name]
        if self._network is not None:
            if isinstance(command, BridgeCommand):
                self._network.surroundings(name, container, options, "bridge")
            elif command.network is not None:
                self._network.surroundings(name, container, options, command.network.hostname or name)
        prefix = f"{name}: " if PREFIX in self._call.words else None
        return Child(name=name, plan=plan, container=container, options=options, prefix=prefix, has_stdin=interactive)


def _report(text: str) -> None:
    if not is_quiet():
        print(f"vagga: {text}", file=sys.stderr, flush=True)
