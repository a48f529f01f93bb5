"""`manor demo --check`: an end-to-end test of deployment, rollback, upgrade, failover and autoscaling under load."""

from __future__ import annotations

import shlex
import shutil
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from manor.cli.demo import load_generator
from manor.cli.demo.example_site import DATABASE_NODE, GuestBook, NotYet, StepFailed
from manor.cli.demo.playground import Playground
from manor.cli.demo.wait import wait_until
from manor.config.errors import ManorError
from manor.deploy.client.problems import fetch_problems
from manor.deploy.client.snapshot import fetch_schedule
from manor.deploy.provision.packages import find_packages
from manor.model.actions import Scale
from manor.model.names import name_instance
from manor.model.responses import Kind, RoleInfo

LOAD_RATE = 20.0  # requests a second, all balancers together
LOAD_SECONDS_MAX = 600.0
WORKERS_SCALED = 6
WORKERS_AT_REST = 4  # the minimum in roles.yaml
WITHIN_S = 180.0

# These are problems of the machine that all nodes share.
HOST_PROBLEMS = (Kind.CPU_HIGH, Kind.MEMORY_LOW, Kind.DISK_FULL, Kind.LAYER_IN_MEMORY)
HALF_A_VISIT = """\
import time
from django.db import transaction
from guestbook.views import count_visit
with transaction.atomic():
    count_visit()
    print("the row is held", flush=True)
    time.sleep(60)
"""


class CheckFailed(ManorError):
    """The cluster did not behave as expected."""


@dataclass(slots=True)
class Figures:
    """Measurements, in order, for the final table."""

    report: Callable[[str], None]  # called for each new row
    rows: list[tuple[str, str]] = field(default_factory=list)

    def add(self, what: str, value: str) -> None:
        self.rows.append((what, value))
        self.report(f"{what}: {value}")

    def seconds(self, what: str, value: float, wanted: float | None = None) -> None:
        """Record a duration. `wanted` is the target on an idle machine; it is shown, not enforced."""
        self.add(what, f"{value:.1f} s" + ("" if wanted is None else f" (wanted: {wanted:g} s)"))


class Check:
    """The test steps. Each leaves the cluster healthy for the next."""

    def __init__(
        self, book: GuestBook, playground: Playground, figures: Figures, report: Callable[[str], None]
    ) -> None:
        self.book = book
        self.playground = playground
        self.cluster = book.cluster
        self.report = report
        self.figures = figures
        self._tolerated: set[str] = set(HOST_PROBLEMS)

    def run(self) -> None:
        self.sign_on_one_node_and_read_on_another()
        self.expect_no_problems()
        self.elect_a_first_leader()
        self.expect_no_problems()
        self.scale_up()
        self.ship_a_release()
        self.follow_the_logs()
        self.use_a_shell()
        self.expect_no_problems()
        self.ship_a_broken_release()
        self.expect_no_problems()
        self.upgrade_the_package()
        self.expect_no_problems()
        self.kill_the_leaders_verwalter()
        self.expect_no_problems()
        if len(self.cluster.names) >= 3:  # a survivor must still have a majority
            victim = max(self.worker_nodes())
            self.kill_a_node(victim)
            self.bring_it_back(victim)
            self.expect_no_problems()
            self.cut_the_network()
            self.expect_no_problems()
        self.scale_on_load()  # the last: from then on the number of workers changes by itself

    def sign_on_one_node_and_read_on_another(self) -> None:
        first, last = self.cluster.names[0], self.cluster.names[-1]
        text = f"Signed at {time.time():.3f}"
        load_generator.sign_book(self.cluster.address(first), "Ann", text)
        if text not in load_generator.read_book(self.cluster.address(last)):
            raise CheckFailed(f"an entry signed on {first} is not in the book read on {last}")
        self.report(f"an entry signed through {first} is read through {last}")

    def elect_a_first_leader(self) -> None:
        """Restart verwalter on all nodes at once, and time the leader election."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda name: self.cluster.run(name, "systemctl", "stop", "verwalter"), self.cluster.names))
            began = time.monotonic()
            list(pool.map(lambda name: self.cluster.run(name, "systemctl", "start", "verwalter"), self.cluster.names))
        self.wait("a first leader", self.book.leader)
        self.figures.seconds("every verwalter restarted: leader elected", time.monotonic() - began, 3.5)

    def scale_up(self) -> None:
        began = time.monotonic()
        self.scale(WORKERS_SCALED)
        self.wait(f"{WORKERS_SCALED} ready workers", lambda: len(self.book.ready("site")) == WORKERS_SCALED)
        with self.load() as load:
            self.wait(f"all {WORKERS_SCALED} workers serve", lambda: len(load.tally.instances) >= WORKERS_SCALED)
        self.figures.seconds(f"workers scaled to {WORKERS_SCALED}, all seen serving", time.monotonic() - began, 4)

    def scale(self, count: int | str) -> None:
        self.book.apply(Scale(role="site", daemon="web", count=count))

    def ship_a_release(self) -> None:
        self.book.change("2")
        took_s, tally = self.under_load(self.deploy_and_replace)
        self.figures.seconds("a new release: built, delivered, all workers replaced", took_s)
        self.tell_load("the release", tally)
        if tally.versions != {"1", "2"}:
            raise CheckFailed(f"a new release: requests saw {sorted(tally.versions)}, `1` and `2` expected")
        self.expect_release("2")
        began = time.monotonic()
        if "nothing has changed" not in self.book.deploy("site"):
            raise CheckFailed("`manor deploy` delivered the same release once more")
        self.figures.seconds("`manor deploy` again: nothing has changed", time.monotonic() - began)

    def deploy_and_replace(self) -> None:
        old = self.book.role_info("site").version
        self.book.deploy("site", "--no-follow")
        began = time.monotonic()

        def finished_role() -> RoleInfo:
            role = self.book.role_info("site")
            if role.update is not None:
                raise NotYet(f"the update waits for {role.update.waits_for}")
            if not role.failed_versions and (role.version == old or role.ready < role.wanted):
                raise NotYet(f"{role.version}, {role.ready} of {role.wanted} ready")
            return role

        role, _ = wait_until("all workers are replaced", finished_role, within_s=LOAD_SECONDS_MAX)
        if reasons := [f"{name} was rolled back: {one.reason}" for name, one in role.failed_versions.items()]:
            raise CheckFailed(f"a new release: {reasons[0]}")
        self.figures.seconds(f"rolling update of {WORKERS_SCALED} workers", time.monotonic() - began, 25)
        self.wait("the old ones have left", lambda: len(self.workers()) == WORKERS_SCALED)

    def follow_the_logs(self) -> None:
        """Make every worker log a line, by SIGHUP, and find them all in `manor logs -f`."""
        wanted = {name_instance(name): pid for name, pid in self.workers().items()}
        with self.book.following("site") as lines:
            began = time.monotonic()
            for name, pid in wanted.items():
                self.cluster.run(name.split()[0], "kill", "-HUP", str(pid))
            for line in lines:
                said = line.partition(" | ")
                if "hup" in said[2]:
                    wanted.pop(said[0], None)
                if not wanted:
                    break
            else:
                raise CheckFailed(f"`manor logs -f` ended and has not shown {', '.join(wanted)}")
        self.figures.seconds("a line of every worker in `manor logs -f`", time.monotonic() - began)

    def workers(self) -> dict[str, Any]:
        return {name: pid for name, pid in self.pids().items() if " site/" in name}

    def use_a_shell(self) -> None:
        """Run an interactive command, and check that an undeclared one is refused."""
        began = time.monotonic()
        self.book.talk(
            ["run", "site", "manage", "shell"], ">>> ", "print(6 * 7, 'is the answer')\n", "42 is the answer"
        )
        self.figures.seconds(
            "an interactive shell in a worker's image, until it has answered", time.monotonic() - began
        )
        try:
            self.book.manor("run", "site", "bash", directory=self.book.project)
        except StepFailed as error:
            if "has no command `bash`" in str(error):
                return
            raise
        raise CheckFailed("`manor run` ran a command that the image does not declare")

    def ship_a_broken_release(self) -> None:
        self.book.change("broken")
        try:
            took_s, tally = self.under_load(self.fail_to_deploy)
        finally:
            self.book.change("2")
        self.figures.seconds("a broken release: detected and rolled back", took_s)
        self.tell_load("the broken release", tally)
        self.expect_problem(Kind.UPDATE_ROLLED_BACK, about="site", on=DATABASE_NODE)
        self._tolerated |= {Kind.UPDATE_ROLLED_BACK, Kind.JOB_FAILED}  # until the next release
        self.expect_release("2")

    def fail_to_deploy(self) -> None:
        try:
            self.book.deploy("site")
        except StepFailed as error:
            if "this release is broken on purpose" not in str(error):
                raise CheckFailed(f"a broken release: its log lines are missing: {error}") from error
            self.report("rolled back, with the last log lines of the broken release")
            return
        raise CheckFailed("a broken release: `manor deploy` reported success")

    def scale_on_load(self) -> None:
        """Raise the load until autoscaling adds workers."""
        self.scale(WORKERS_AT_REST)
        self.wait("the site at rest", lambda: len(self.workers()) == WORKERS_AT_REST == len(self.book.ready("site")))
        self.scale("auto")
        began = time.monotonic()
        with self.load(rate=LOAD_RATE * 8) as load:
            # An instance that moves to another node also adds a ready one for a while.
            self.wait("more workers are wanted", lambda: self._autoscaled_count() > WORKERS_AT_REST)
            self.wait(
                "more workers serve",
                lambda: len(self.book.ready("site")) > WORKERS_AT_REST and load.tally.requests > 0,
            )
            self.figures.seconds("load step until more workers are ready", time.monotonic() - began, 8)

    def _autoscaled_count(self) -> int:
        schedule = fetch_schedule(self.book.verwalter(self.book.living()[0]))
        state = schedule.state_of("site")
        return state.scaling["web"].count if state else 0

    def upgrade_the_package(self) -> None:
        """Reinstall the package under load; no container may restart."""
        before = self.pids()
        took_s, tally = self.under_load(self.install_again)
        self.figures.seconds("package upgraded on all nodes, one after the other", took_s)
        self.tell_load("the upgrade", tally)
        after = self.pids()
        if changed := [name for name, pid in before.items() if after.get(name) != pid]:
            raise CheckFailed(f"the upgrade: {', '.join(changed)} restarted")

    def install_again(self) -> None:
        package = find_packages()[0].path
        for name in self.cluster.names:
            shutil.copyfile(package, self.cluster.file(name, "/var/tmp/manor.deb"))
            self.cluster.run(name, "dpkg", "--install", "/var/tmp/manor.deb", timeout_s=LOAD_SECONDS_MAX)
            self.wait("one leader", self.book.leader)

    def pids(self) -> dict[str, Any]:
        return {f"{node} {one['name']}": one["pid"] for node, one in self.book.instances()}

    def kill_the_leaders_verwalter(self) -> None:
        old = self.wait("a leader", self.book.election)
        others = [name for name in self.cluster.names if name != old[0]]
        self.cluster.run(old[0], "systemctl", "kill", "--signal=KILL", "verwalter")
        began = time.monotonic()
        if others:
            new = self.wait("a new leader", lambda: self.book.elected_after(old, others))
            self.figures.seconds(f"leader's verwalter killed on {old[0]}: {new} leads", time.monotonic() - began, 2)
        self.wait("one leader again", self.book.leader)

    def leader_other_than(self, old: str, asked: list[str]) -> str:
        leader = self.book.leader(asked)
        if leader == old:
            raise NotYet(f"{old} is still considered the leader")
        return leader

    def worker_nodes(self) -> set[str]:
        """Wait for ready workers on nodes other than the database's, and return those nodes."""

        def nodes() -> set[str] | None:
            return {name.partition(" ")[0] for name in self.book.ready("site")} - {DATABASE_NODE} or None

        return set(self.wait("a worker on another node than the database", nodes))

    def kill_a_node(self, victim: str) -> None:
        survivors = [name for name in self.cluster.names if name != victim]
        self.wait(f"{victim} is in the load balancer", lambda: self.balances(victim, on=survivors[0]))
        began = time.monotonic()
        self.cluster.kill_node(victim)
        for what, condition in {
            "cantal detects it": lambda: not any(self.book.sees(victim, on=name) for name in survivors),
            "a survivor leads": lambda: self.leader_other_than(victim, survivors),
            "removed from nginx": lambda: not any(self.balances(victim, on=name) for name in survivors),
            "its workers run elsewhere": lambda: self.book.is_whole("site", survivors),
            "the site answers on all survivors": lambda: self.book.site_answers(survivors),
        }.items():
            self.wait(f"after the death of {victim}: {what}", condition)
            limit = 8 if "nginx" in what else None
            self.figures.seconds(f"{victim} killed: {what}", time.monotonic() - began, limit)
        self.expect_problem(Kind.NODE_DEAD, about=victim, on=survivors[0])

    def balances(self, victim: str, *, on: str) -> bool:
        lines = self.cluster.file(on, "/etc/guestbook/balancer/nginx.conf").read_text().splitlines()
        return any(f"server {self.cluster.address(victim)}:" in line and "backup" not in line for line in lines)

    def bring_it_back(self, victim: str) -> None:
        began = time.monotonic()
        self.cluster.start_node(victim)
        self.wait_until_whole()
        self.figures.seconds(f"{victim} started again: one leader, site answers there", time.monotonic() - began)

    def cut_the_network(self) -> None:
        victim = min(self.worker_nodes())
        others = [name for name in self.cluster.names if name != victim]
        with self.half_a_visit(victim):
            began = time.monotonic()
            self.cluster.cut(victim)
        try:
            self.wait(f"{victim} is seen cut off", lambda: not any(self.book.sees(victim, on=name) for name in others))
            self.wait("a leader among the others", lambda: self.leader_other_than(victim, others))
            self.wait("the site answers there", lambda: self.book.site_answers(others))
            self.figures.seconds(f"{victim} partitioned: detected, site answers elsewhere", time.monotonic() - began)
            self.expect_problem(Kind.NODE_SILENT, Kind.NODE_DEAD, about=victim, on=others[0])
        finally:
            self.cluster.heal(victim)
        began = time.monotonic()
        self.wait_until_whole()
        self.figures.seconds(f"{victim} connected again: one leader, site answers there", time.monotonic() - began)

    def half_a_visit(self, victim: str) -> subprocess.Popen[str]:
        """Open a transaction on a node that locks the row every request needs, and leave it open."""
        command = shlex.join(["lithos_cmd", "site", "manage", "shell", "-v0", "-c", HALF_A_VISIT])
        visit = subprocess.Popen(
            [*self.cluster.ssh, victim, command], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
        )
        assert visit.stdout is not None
        if "held" not in visit.stdout.readline():
            raise CheckFailed(f"`lithos_cmd site manage shell` on {victim}: exit status {visit.wait()}")
        return visit

    def wait_until_whole(self) -> None:
        names = self.cluster.names
        self.wait(
            "all nodes see all others",
            lambda: all(self.book.sees(other, on=name) for name in names for other in names if other != name),
        )
        self.wait("one leader for all", lambda: self.book.leader(names))
        self.wait("the site answers everywhere", lambda: self.book.site_answers(names))

    # --- shared by the steps - -----------------------------------------------------------------------------------

    def wait(self, what: str, condition: Callable[[], Any]) -> Any:
        return wait_until(what, condition, within_s=WITHIN_S)[0]

    def expect_problem(self, *kinds: Kind, about: str, on: str) -> None:
        """Wait until the node `on` reports one of these kinds about a role or node."""

        def message() -> str | None:
            problems = fetch_problems(self.book.verwalter(on)).problems
            return next(
                (one.message for one in problems if one.kind in kinds and about in (one.role, *one.nodes)), None
            )

        self.report(f"reported: {self.wait(f'{kinds[0]} of {about} is reported', message)}")

    def expect_no_problems(self) -> None:
        def is_healthy() -> bool:
            for name in self.cluster.names:
                for one in fetch_problems(self.book.verwalter(name)).problems:
                    if one.kind not in self._tolerated:
                        raise NotYet(f"{name} reports: {one.message}")
            return True

        self.wait("no problems", is_healthy)

    def load(self, rate: float = LOAD_RATE) -> load_generator.SteadyLoad:
        hosts = [self.cluster.address(name) for name in self.cluster.names]
        return load_generator.SteadyLoad(hosts, rate=rate, seconds_max=LOAD_SECONDS_MAX)

    def under_load(self, work: Callable[[], object]) -> tuple[float, load_generator.Tally]:
        with self.load() as load:
            began = time.monotonic()
            work()
            took_s = time.monotonic() - began
            return took_s, load.stop()

    def tell_load(self, during: str, tally: load_generator.Tally) -> None:
        self.figures.add(f"requests during {during}, failed", f"{tally.requests}, {tally.failed}")
        self.figures.seconds(f"slowest request during {during}", tally.slowest_s)
        if tally.failed:
            first = tally.failures[0]
            raise CheckFailed(f"{during}: {tally.failed} of {tally.requests} requests failed; the first: {first}")

    def expect_release(self, version: str) -> None:
        """Wait until every node serves this version."""

        def only_this() -> bool:
            versions = {
                str(load_generator.fetch_whoami(self.cluster.address(name))["version"]) for name in self.cluster.names
            }
            if versions != {version}:
                raise NotYet(f"releases {', '.join(sorted(versions))} answer")
            return True

        self.wait(f"release {version} everywhere", only_this)
