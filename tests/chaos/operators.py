"""What operators do, with the real commands. A fault's `kill_after` ends its command with `kill -9`."""

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from manor.cli.demo.example_site import COMMANDS, NAME
from manor.host.kernel.files import write_whole
from tests.chaos.faults import holding
from tests.chaos.nodes import NotApplicable

COMMAND_WITHIN_S = 300
NICE = 10  # about a tenth of the usual weight
BAD_YAML = b"roles: [unclosed\n"


@dataclass
class Command:
    words: list
    began: float
    code: str | None = None  # the release that it deploys
    role: str = "site"
    must_fail: bool = False
    ended: float = float("inf")
    status: int | None = None
    output: str = ""


class Operators:
    def __init__(self, bed):
        self.commands = []
        self.unfinished = {}  # by name: what has to be repeated once the faults have stopped
        self.locks = defaultdict(threading.Lock)
        self._numbers = itertools.count(1)
        self._bed = bed

    def call(self, program, *words, directory=None, kill_after=None, **facts):
        """Run a command and return whether it succeeded."""
        command = Command([program, *words], time.time(), **facts)
        self.commands.append(command)
        source = f"{words[0] if program == 'manor' else 'ctl'} #{next(self._numbers)}"
        self._bed.timeline.add(source, f"$ {' '.join(command.words)} # {command.code or ''}")
        with subprocess.Popen(
            [COMMANDS / program, *words], cwd=directory or self._bed.book.project, env=self._bed.book.environment,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace",
            start_new_session=True,
        ) as process:  # fmt: skip
            _lower_priority(process)
            timers = [_kill_later(process, COMMAND_WITHIN_S)]
            if kill_after and command.code is None:
                timers.append(_kill_later(process, kill_after))
            for line in process.stdout:
                if kill_after and command.code and " MiB) to " in line:  # a build takes too long to count
                    timers.append(_kill_later(process, kill_after))
                command.output += line
                self._bed.timeline.add(source, line.rstrip())
            for timer in timers:
                timer.cancel()
        command.status, command.ended = process.returncode, time.time()
        self._bed.timeline.add(source, f"exit status {command.status}")
        return command.status == 0


def _lower_priority(process):
    """Operators have their own machines. Here, each session would get as much CPU time as all nodes together."""
    with contextlib.suppress(OSError):  # it has exited, or the kernel does not schedule by session
        Path(f"/proc/{process.pid}/autogroup").write_text(str(NICE))


def _kill_later(process, seconds):
    timer = threading.Timer(seconds, os.killpg, (process.pid, signal.SIGKILL))
    timer.start()
    return timer


def _new_code(quality):
    return f"{quality}-{time.time_ns() // 1000 % 10**10}"


def _deploy(run, fault, quality):
    operators = run.operators
    for checkout in run.bed.checkouts:
        with contextlib.suppress(NotApplicable), holding(operators.locks[checkout]):
            code = _new_code(quality)
            (checkout / "deploy/code").write_text(code)
            facts = {"code": code, "must_fail": quality == "broken"}
            operators.call("manor", "deploy", "site", "-v", directory=checkout, kill_after=fault.kill_after, **facts)
            return
    raise NotApplicable("both developers are deploying already")


def deploy(run, node, fault):
    _deploy(run, fault, "good")


def deploy_broken(run, node, fault):
    _deploy(run, fault, "broken")


def deploy_twice(run, node, fault):
    if any(run.operators.locks[checkout].locked() for checkout in run.bed.checkouts):
        _deploy(run, fault, fault.target)  # beside the one that is running
        return
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda quality: _deploy(run, fault, quality), ("good", fault.target)))


def deploy_compose(run, node, fault):
    project, facts = run.bed.counter, {"code": _new_code("good"), "role": "counter", "kill_after": fault.kill_after}
    with holding(run.operators.locks[project]):
        (project / "code").write_text(facts["code"])
        run.operators.call("manor", "deploy", "--cluster", NAME, "-v", directory=project, **facts)


def roll_back(run, node, fault):
    run.operators.call("manor", "rollback", "-p", "site", kill_after=fault.kill_after)


def _act_and_undo(run, fault, action, undo):
    """An acknowledged action must hold. One without a response may have been applied, or may be yet."""

    def control(words, **more):
        return run.operators.call("verwalter-ctl", "--cluster", NAME, *words.split(), **more)

    with holding(run.operators.locks[fault.kind]):
        acknowledged = control(action, kill_after=fault.kill_after)
        time.sleep(fault.seconds)
        if not (control(undo) and acknowledged):
            run.operators.unfinished[undo] = lambda: control(undo)


def scale(run, node, fault):
    role, count = fault.target.split()
    _act_and_undo(run, fault, f"scale {role} web {count}", f"scale {role} web auto")


def drain(run, node, fault):
    with run.condition("drained", node):
        _act_and_undo(run, fault, f"node {node.name} drain", f"node {node.name} active")


def upgrade(run, node, fault):
    def setup(**more):
        """Setup leaves out nodes that are down, so it is repeated until it has reached all."""
        succeeded = run.operators.call("manor", *run.bed.setup_arguments(), **more)
        command = next(one for one in reversed(run.operators.commands) if one.words[1] == "setup")
        return succeeded and "is down and is left out" not in command.output

    with holding(run.operators.locks["setup"]), run.condition("upgrade"):
        run.bed.package = run.bed.build_package(int(run.bed.package.parent.name == "package0"))
        if not setup(kill_after=fault.kill_after):
            run.operators.unfinished["setup"] = setup


def set_up_bad_config(run, node, fault):
    with holding(run.operators.locks["setup"]), tempfile.TemporaryDirectory() as directory:
        shutil.copytree(run.bed.book.project / "nodes", directory, dirs_exist_ok=True)
        Path(directory, fault.target).write_bytes(BAD_YAML)
        run.operators.call("manor", *run.bed.setup_arguments(directory), kill_after=fault.kill_after, must_fail=True)


def edit_bad_config(run, node, fault):
    """Break a file on one node by hand, and repair it later."""

    def write(content):
        with contextlib.suppress(OSError, NotApplicable):
            write_whole(node.path(f"/etc/{fault.target}"), content, durable=True)
            if fault.target.startswith("lithos/"):
                node.run("systemctl", "reload", "--no-block", "lithos")
            return True

    good = (run.bed.book.project / "nodes" / fault.target).read_bytes()
    if written := write(BAD_YAML):
        time.sleep(fault.seconds)
    if not write(good):
        run.operators.unfinished[f"repair {fault.target} on {node.name}"] = lambda: write(good)
    if not written:
        raise NotApplicable("the file cannot be written")
