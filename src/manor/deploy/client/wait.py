"""The loop of every command that waits: check a condition, say what is awaited, and give up at a deadline.

A check returns `Done`, `Waiting` or `Failed`. One that cannot observe anything raises, and its outcome is unknown:
the loop goes on, with a shorter deadline. `Connection.wait` runs this loop over snapshots of the cluster.
"""

from __future__ import annotations

import contextlib
import math
import sys
import threading
import time
from collections.abc import Callable, Collection, Hashable, Iterator
from typing import Final, Generic, TypeAlias, TypeVar

import msgspec

from manor.config.errors import ManorError, visible
from manor.http.client import Client, ClientError, NoConnection, Refused
from manor.model.limits import RESTART_WITHIN_S

EVERY_S: Final = 0.5
QUIET_S: Final = 3.0  # a shorter wait is not worth a line
QUICK_S: Final = 5.0  # timeout of a request that only shows whether a node responds
_BLOCKED_S: Final = 4.0  # a slower check is announced while it runs; two in a row must stay below 10 s
_PAUSE_MAX_S: Final = 3.0  # a node that responds slowly needs its CPU, so the pause is as long as the check
_NODES_NAMED: Final = 5
_ANY_NODE: Final = "the cluster"

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
Say: TypeAlias = Callable[[str], None]


class Done(msgspec.Struct, Generic[T_co], frozen=True):
    value: T_co


class Waiting(msgspec.Struct, frozen=True):
    """What is still missing. It is shown as "waiting for WHAT on NODES"."""

    what: str
    nodes: Collection[str] = ()
    remedy: str = ""  # ends the error at the deadline
    within_s: float | None = None  # replaces the deadline of the wait
    progress: Hashable = None  # a value that has not occurred before restarts the deadline
    is_shown: bool = False  # the caller displays it

    def __str__(self) -> str:
        names = sorted(set(self.nodes))
        if len(names) > _NODES_NAMED + 1:
            names[_NODES_NAMED:] = [f"and {len(names) - _NODES_NAMED} more"]
        return visible(f"{self.what} on {', '.join(names)}" if names else self.what)


class Failed(msgspec.Struct, frozen=True):
    why: str


Outcome: TypeAlias = Done[T] | Waiting | Failed


class WaitFailed(ManorError):
    """What a command waits for will not happen."""


class DeadlineExceeded(WaitFailed):
    def __init__(self, text: str, waiting: Waiting) -> None:
        super().__init__(text)
        self.waiting = waiting


class Unknown(ClientError):
    """A check cannot tell. The message is the error if that lasts."""

    def __init__(self, what: str, nodes: Collection[str] = (), *, text: str = "") -> None:
        self.waiting = Waiting(what, nodes)
        super().__init__(text or f"gave up waiting for {self.waiting}; see `manor status`")


class Clock:
    """The time of all waits, in monotonic seconds. Tests replace `clock`."""

    def now(self) -> float:
        return time.monotonic()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    @contextlib.contextmanager
    def alarm(self, after_s: float, ring: Callable[[], None]) -> Iterator[None]:
        """Call `ring`, in another thread, if the block takes this long."""
        timer = threading.Timer(after_s, ring)
        timer.daemon = True
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            timer.join()


clock = Clock()


def now() -> float:
    return clock.now()


def to_stderr(text: str) -> None:
    print(f"{text}\n", end="", file=sys.stderr, flush=True)  # in one write: several threads print


def queried_node(agent: object) -> str:
    """Return where a client sends its requests, as the user knows that machine."""
    return (isinstance(agent, Client) and agent.login) or _ANY_NODE


def is_unconfirmed(error: Exception) -> bool:
    """Return whether the leader has applied an action, but no majority has stored it."""
    return isinstance(error, Refused) and error.document.get("code") == "unconfirmed"


def is_temporary(error: Exception) -> bool:
    """Return whether a request has failed because a node is down or restarts, or the leader changes."""
    if is_unconfirmed(error):  # the other nodes are slow, or have elected another leader
        return True
    if isinstance(error, Refused):  # a node without a cluster key never forwards: it names the address to use
        return error.status == 503 and error.document.get("code") != "no-key" and not error.document.get("address")
    return isinstance(error, NoConnection)


def poll(
    check: Callable[[float], Outcome[T]],
    *,
    within_s: float,
    say: Say = to_stderr,
    every_s: float = EVERY_S,
    quiet_s: float = QUIET_S,
    unknown_within_s: float = RESTART_WITHIN_S,
    is_unknown: Callable[[Exception], bool] = is_temporary,
    error: Callable[[str], Exception] | None = None,
    pause: Callable[[float], None] | None = None,
    queried: Callable[[], str] = lambda: _ANY_NODE,
) -> T:
    """Repeat a check, which gets the seconds waited so far, until it is done. Return its value.

    Args:
        unknown_within_s: how long the check may keep raising `Unknown`, or an error for which `is_unknown` holds.
            The last one is then raised.
        error: makes the exception from its text, instead of WaitFailed or DeadlineExceeded.
        pause: runs between two checks, instead of a sleep.
        queried: names the node whose response a check is waiting for, or has not got.
    """
    began_at = progressed_at = now()
    unknown_since = math.inf
    stages: set[Hashable] = {None}
    announcer = _Announcer(say, queried)
    while True:
        checked_at = now()
        try:
            with clock.alarm(_BLOCKED_S, announcer.announce_blocked):
                outcome = check(now() - began_at)
        except Exception as failure:
            unknown_since = min(unknown_since, now())
            if not (isinstance(failure, Unknown) or is_unknown(failure)) or now() - unknown_since >= unknown_within_s:
                raise
            announcer.waiting = _waiting_after(failure, queried())
            if now() - began_at >= QUIET_S:
                announcer.announce()
            clock.sleep(max(every_s, EVERY_S))
        else:
            unknown_since = math.inf
            if isinstance(outcome, Done):
                return outcome.value
            if isinstance(outcome, Failed):
                raise (error or WaitFailed)(outcome.why)
            limit_s = within_s if outcome.within_s is None else outcome.within_s
            if outcome.progress not in stages or limit_s == math.inf:  # time without a limit does not count later
                stages.add(outcome.progress)
                progressed_at = now()
            if now() - progressed_at >= limit_s:
                text = f"gave up after {now() - began_at:.0f} s waiting for {outcome}"
                text += f"; {outcome.remedy}" if outcome.remedy else ""
                raise DeadlineExceeded(text, outcome) if error is None else error(text)
            announcer.waiting = outcome
            if now() - began_at >= quiet_s:
                announcer.announce()
            (pause or clock.sleep)(max(every_s, min(now() - checked_at, _PAUSE_MAX_S)))


def retry(request: Callable[[], T], say: Say = to_stderr, agent: Client | None = None, *, extra_s: float = 0.0) -> T:
    """Repeat an idempotent request to `agent` while its node, or the leader, is unavailable.

    Raises the last ClientError. `extra_s` is for a request that may outlast the client's timeout.
    """
    return poll(
        lambda _: Done(request()),
        within_s=0,
        say=say,
        unknown_within_s=RESTART_WITHIN_S + extra_s,
        queried=lambda: queried_node(agent),
    )


@contextlib.contextmanager
def announce_if_slow(waiting: Waiting, say: Say = to_stderr) -> Iterator[None]:
    """Say what a blocking call waits for, if it takes long."""
    with clock.alarm(_BLOCKED_S, lambda: say(f"waiting for {waiting}")):
        yield


def awaited_response(node: str) -> Waiting:
    return Waiting(f"{node} to respond")


def _waiting_after(failure: Exception, node: str) -> Waiting:
    if isinstance(failure, Unknown):
        return failure.waiting
    if isinstance(failure, Refused) and failure.document.get("code") == "not-leader":
        return Waiting(f"manor on {node} to be ready")
    if is_unconfirmed(failure):
        return Waiting("the change to be stored")
    return awaited_response(node)


class _Announcer(msgspec.Struct):
    """Says what is awaited, each line once: a flapping node would otherwise fill the screen."""

    say: Say
    queried: Callable[[], str]
    waiting: Waiting | None = None
    _said: set[str] = set()

    def announce(self) -> None:
        if self.waiting is not None and not self.waiting.is_shown:
            self._say_once(self.waiting)

    def announce_blocked(self) -> None:
        self.announce()
        self._say_once(awaited_response(self.queried()))

    def _say_once(self, waiting: Waiting) -> None:
        line = f"waiting for {waiting}"
        if line not in self._said:
            self._said.add(line)
            self.say(line)
