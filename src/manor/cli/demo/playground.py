"""The playground's actions: change the load, deploy releases and inject faults into the demo cluster.

Each action runs in a thread and emits a timed event for every effect it observes. Conflicting actions are refused.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from manor.cli.demo.example_site import DATABASE_NODE, GuestBook
from manor.cli.demo.failing_release import ship_failing_release
from manor.cli.demo.load_generator import SteadyLoad
from manor.cli.demo.wait import wait_until
from manor.config.errors import ManorError
from manor.deploy.packaging.sources import SHARE

EVENTS_MAX: Final = 2_000
EVENTS_AT_ONCE: Final = 200
WITHIN_S: Final = 240.0
DOCUMENTATION: Final = SHARE / "docs/_build"  # optional: `make demo` builds it
LOAD_START: Final = 20.0  # requests per second
LOAD_MAX: Final = 320.0
LOAD_HOURS: Final = 24 * 3600.0


class NotPossible(ManorError):
    """The action is not possible in the cluster's current state."""


@dataclass(slots=True)
class Button:
    """One action. `now` returns its current description, and the reason why it is disabled or None."""

    name: str
    group: str
    title: str
    now: Callable[[], tuple[str, str | None]]
    work: Callable[[Steps], None]
    thread: threading.Thread | None = None

    @property
    def running(self) -> bool:
        return self.thread is not None and self.thread.is_alive()


@dataclass(slots=True)
class Steps:
    """Emits the progress events of a running action."""

    tell: Callable[[str, str, float | None, str], int]
    action: str
    began: float = field(default_factory=time.monotonic)

    def __call__(self, text: str) -> None:
        self.tell(self.action, text, time.monotonic() - self.began, "running")

    def wait(self, text: str, condition: Callable[[], Any]) -> None:
        wait_until(text, condition, within_s=WITHIN_S)
        self(text)


class Playground:
    """The state that the page shows, and its buttons."""

    def __init__(self, book: GuestBook, site_url: str) -> None:
        self._book = book
        self._cluster = book.cluster
        self._site_url = site_url
        self._lock = threading.Lock()
        self._events: list[dict[str, Any]] = []
        self._number = 0
        self._cut: str | None = None
        self._release = 1
        self._load: SteadyLoad | None = None
        self.buttons = {button.name: button for button in self._all_buttons()}

    # --- API of the web UI  -------------------------------------------------------------------------------------

    def state(self) -> Mapping[str, Any]:
        return {
            "now": _now_ms(),
            "site": self._site_url,
            "book": (DOCUMENTATION / "index.html").exists(),
            "nodes": [
                {"name": name, "state": self._state_of(name), "side": int(name == self._cut)}
                for name in self._cluster.names
            ],
            "load": self._load_now(),
            "actions": [self._shown(button) for button in self.buttons.values()],
        }

    def events_after(self, number: int) -> Sequence[Mapping[str, Any]]:
        with self._lock:
            return [event for event in self._events if event["number"] > number][:EVENTS_AT_ONCE]

    def press(self, name: str) -> int:
        """Start an action and return the number of its first event. Raises KeyError, NotPossible."""
        button = self.buttons[name]
        text, why_not = button.now()
        if button.running:
            why_not = "already running"
        if why_not is not None:
            raise NotPossible(why_not)
        first = self._tell(name, text, 0.0, "running")
        button.thread = threading.Thread(target=self._run, args=(button,), daemon=True)
        button.thread.start()
        return first

    def _run(self, button: Button) -> None:
        steps = Steps(self._tell, button.name)
        try:
            button.work(steps)
        except Exception as error:  # the UI waits for a final event
            self._tell(button.name, str(error) or repr(error), time.monotonic() - steps.began, "failed")
            if not isinstance(error, ManorError | OSError):
                raise
        else:
            self._tell(button.name, "done", time.monotonic() - steps.began, "done")

    def _tell(self, action: str | None, text: str, after_s: float | None, state: str) -> int:
        with self._lock:
            self._number += 1
            after = None if after_s is None else round(after_s * 1000)
            event = {"number": self._number, "at": _now_ms(), "action": action, "text": text, "after": after}
            self._events = [*self._events[-EVENTS_MAX + 1 :], {**event, "state": state}]
            return self._number

    def _shown(self, button: Button) -> Mapping[str, Any]:
        text, why_not = button.now()
        return {
            "name": button.name,
            "title": button.title,
            "text": text,
            "group": button.group,
            "possible": why_not is None and not button.running,
            "why_not": why_not,
            "running": button.running,
        }

    def _state_of(self, name: str) -> str:
        if not self._cluster.is_alive(name):
            return "off"
        return "starting" if self.buttons["start-node"].running and name not in self._up() else "running"

    def _up(self) -> list[str]:
        return [name for name in self._book.living() if name != self._starting]

    # --- load ---------------------------------------------------------------------------------------------------

    def start_load(self, rate: float = LOAD_START) -> None:
        self.stop_load()
        hosts = [self._cluster.address(name) for name in self._cluster.names]
        self._load = SteadyLoad(hosts, rate=rate, seconds_max=LOAD_HOURS, alive=self._living_addresses)
        self._load.__enter__()

    def stop_load(self) -> None:
        load, self._load = self._load, None
        if load is not None:
            load.stop()

    def reachable(self) -> list[str]:
        """Return the running nodes that are not partitioned."""
        return [name for name in self._book.living() if name != self._cut]

    def _living_addresses(self) -> list[str]:
        return [self._cluster.address(name) for name in self.reachable()]

    def _load_now(self) -> Mapping[str, Any]:
        if self._load is None:
            return {"wanted": 0, "done": 0, "failed": 0, "latency": None, "failed_total": 0}
        recent = self._load.recent()
        return {"wanted": self._load.rate, **recent, "failed_total": self._load.tally.failed}

    def _change_load(self, factor: float, steps: Steps) -> None:
        assert self._load is not None
        self._load.rate = min(LOAD_MAX, max(1.0, self._load.rate * factor))
        steps(f"{self._load.rate:.0f} requests per second")

    # --- buttons ------------------------------------------------------------------------------------------------

    _starting: str | None = None

    def _all_buttons(self) -> list[Button]:
        return [
            Button("more-load", "Load", "More load", partial(self._about_load, 2.0), partial(self._change_load, 2.0)),
            Button("less-load", "Load", "Less load", partial(self._about_load, 0.5), partial(self._change_load, 0.5)),
            Button("ship", "Ship", "Ship a new release", self._about_ship, self._ship),
            Button("ship-broken", "Ship", "Ship a broken release", self._about_broken, self._ship_broken),
            Button(
                "ship-failing",
                "Ship",
                "Ship a release that fails under traffic",
                self._about_failing,
                self._ship_failing,
            ),
            Button("kill-worker", "Break", "Kill a worker", self._about_worker, self._kill_worker),
            Button("kill-leader", "Break", "Kill the leader's verwalter", self._about_leader, self._kill_leader),
            Button("kill-node", "Break", "Kill a node", self._about_node, self._kill_node),
            Button("cut", "Break", "Partition the network", self._about_cut, self._cut_network),
            Button("start-node", "Repair", "Start the node again", self._about_start, self._start_node),
            Button("heal", "Repair", "Heal the partition", self._about_heal, self._heal),
        ]

    def _about_load(self, factor: float) -> tuple[str, str | None]:
        rate = self._load.rate * factor if self._load is not None else 0.0
        return (
            f"{rate:.0f} requests per second from the load generator",
            None if 1 <= rate <= LOAD_MAX else "at the limit",
        )

    def _about_ship(self) -> tuple[str, str | None]:
        text = f"release {self._release + 1} is built, delivered, and replaces the workers one by one"
        return text, "another release is being deployed" if self.buttons["ship-broken"].running else None

    def _ship(self, steps: Steps) -> None:
        self._release += 1
        self._book.change(str(self._release))
        self._book.deploy("site")
        steps.wait(f"release {self._release} answers on every node", self._answers_everywhere)

    def _answers_everywhere(self) -> bool:
        from manor.cli.demo import load_generator

        versions = {load_generator.fetch_whoami(address)["version"] for address in self._living_addresses()}
        return versions == {str(self._release)}

    def _about_broken(self) -> tuple[str, str | None]:
        text = "a release whose workers never become ready; it is rolled back automatically"
        return text, "another release is being deployed" if self.buttons["ship"].running else None

    def _ship_broken(self, steps: Steps) -> None:
        self._book.change("broken")
        try:
            self._book.deploy("site")
        except ManorError as error:
            steps(f"rolled back: {error}")
        finally:
            self._book.change(str(self._release))
        steps.wait(f"release {self._release} answers on every node", self._answers_everywhere)

    def _about_failing(self) -> tuple[str, str | None]:
        text = "a release of the Compose app that becomes ready, but fails its requests; the cluster rolls it back"
        return text, None if self._book.project.with_name("counter").is_dir() else "the Compose app is not deployed"

    def _ship_failing(self, steps: Steps) -> None:
        ship_failing_release(self._book, self.reachable()[0], steps)

    def _about_worker(self) -> tuple[str, str | None]:
        return "one process of the site is killed; lithos restarts it", None

    def _kill_worker(self, steps: Steps) -> None:
        def kill_one() -> tuple[str, Mapping[str, Any]] | None:
            for node, one in self._book.instances():
                if one["name"].startswith("site/") and one["state"] == "ready":
                    self._cluster.run(node, "kill", "-KILL", str(one["pid"]))  # fails if it has just exited
                    return node, one
            return None

        (node, victim), _ = wait_until("a worker to kill", kill_one, within_s=WITHIN_S)
        steps(f"{victim['name']} on {node} is dead")

        def is_replaced() -> bool:
            """lithos has restarted it, or it was being scaled down anyway."""
            left = any(one["pid"] == victim["pid"] for _, one in self._book.instances([node]))
            return not left and self._book.is_whole("site")

        steps.wait("all workers run again", is_replaced)

    def _about_leader(self) -> tuple[str, str | None]:
        try:
            leader = self._book.leader()
        except ManorError:
            return "another node takes over", "there is no leader"
        return f"verwalter on {leader} is killed; a new leader is elected", None

    def _kill_leader(self, steps: Steps) -> None:
        old = self._book.election()
        self._cluster.run(old[0], "systemctl", "kill", "--signal=KILL", "verwalter")
        others = [name for name in self._book.living() if name != old[0]]
        new, _ = wait_until("another leader", lambda: self._book.elected_after(old, others), within_s=WITHIN_S)
        steps(f"{new} leads")

    def _about_node(self) -> tuple[str, str | None]:
        victim = self._victim()
        if victim is None:
            return "a node loses its power", "one is off already; the others are needed"
        return f"{victim} loses its power; its workers start elsewhere", None

    def _victim(self) -> str | None:
        """Choose a node to break: never the database's, and only one at a time."""
        if len(self._book.living()) < len(self._cluster.names) or self._cut is not None:
            return None
        return next((name for name in reversed(self._cluster.names) if name != DATABASE_NODE), None)

    def _kill_node(self, steps: Steps) -> None:
        victim = self._victim()
        assert victim is not None
        self._cluster.kill_node(victim)
        steps(f"{victim} is off")
        others = self._book.living()
        steps.wait(
            "the others have detected the failure", lambda: not any(self._book.sees(victim, on=name) for name in others)
        )
        steps.wait("its workers run elsewhere", lambda: self._book.is_whole("site", others))

    def _about_start(self) -> tuple[str, str | None]:
        off = [name for name in self._cluster.names if not self._cluster.is_alive(name)]
        return (f"{off[0]} gets its power back", None) if off else ("a node gets its power back", "all nodes are on")

    def _start_node(self, steps: Steps) -> None:
        name = next(name for name in self._cluster.names if not self._cluster.is_alive(name))
        self._starting = name
        try:
            self._cluster.start_node(name)
            steps(f"{name} has booted")
            others = [other for other in self._book.living() if other != name]
            steps.wait("it has rejoined the cluster", lambda: all(self._book.sees(name, on=other) for other in others))
            steps.wait("it serves the site", lambda: self._book.site_answers([name]))
        finally:
            self._starting = None

    def _about_cut(self) -> tuple[str, str | None]:
        victim = self._victim()
        text = f"{victim or 'a node'} is unplugged: its packets are dropped silently"
        return text, None if victim is not None else "something is broken already; repair it first"

    def _cut_network(self, steps: Steps) -> None:
        victim = self._victim()
        assert victim is not None
        others = [name for name in self._book.living() if name != victim]
        self._cut = victim
        self._cluster.cut(victim)
        steps(f"{victim} is cut off")
        steps.wait(
            "the others have detected the failure", lambda: not any(self._book.sees(victim, on=name) for name in others)
        )
        steps.wait("the site goes on without it", lambda: self._book.site_answers(others))

    def _about_heal(self) -> tuple[str, str | None]:
        text = f"{self._cut or 'the node'} is plugged in again"
        return text, None if self._cut is not None else "there is no partition"

    def _heal(self, steps: Steps) -> None:
        assert self._cut is not None
        victim, names = self._cut, self._book.living()
        self._cluster.heal(victim)
        self._cut = None
        steps.wait("all see each other", lambda: all(self._book.sees(victim, on=n) for n in names if n != victim))
        steps.wait("there is one leader", lambda: self._book.leader(names))


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
