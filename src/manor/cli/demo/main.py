"""`manor demo`: run a cluster on this machine and deploy the tutorial's Django site to it."""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FrameType
from typing import IO, TypeVar

from manor.cli.demo import example_site
from manor.cli.demo.base_image import base_tree
from manor.cli.demo.check import Check, Figures
from manor.cli.demo.cluster import NODES_MAX, Cluster, clean
from manor.cli.demo.compose_example import deploy_counter
from manor.cli.demo.example_site import NAME, GuestBook
from manor.cli.demo.playground import Playground
from manor.cli.demo.wait import wait_until
from manor.config.errors import ManorError
from manor.config.programs import require_programs
from manor.host.kernel.files import remove_tree
from manor.image_delivery.receiver import OBJECTS

DIRECTORY = Path("/var/lib/manor-demo")
# Cached between runs: the base image, vagga's build cache and the image objects on the nodes.
CACHE = Path("/var/cache/manor-demo")
PROJECT = CACHE / "guestbook"
IMAGES = "/var/lib/lithos/containers"
KEPT = {IMAGES: CACHE / "images"}
KEPT_S = 7 * 86_400.0
LEAST_URGENT = 19
SITE_WITHIN_S = 120.0
PAGES_PORT = 8080
SITE_PORT = 8000


T = TypeVar("T")


class Stopped(Exception):
    """A signal asked the demo to stop."""


def main(argv: Sequence[str] | None = None) -> int:
    options = parse_options(argv)
    try:
        if options.copy_example is not None:
            example_site.copy_example(options.copy_example)
            return 0
        if not options.clean:
            require_programs("age", "bwrap", "mmdebstrap", "rsync", "ssh")
        if os.geteuid() != 0:
            require_programs("sudo")
            print("manor demo: using sudo, because the nodes' namespaces need root", file=sys.stderr)
            # No root-owned bytecode in the user's installation, which could then not be upgraded or removed.
            python = ["env", f"PYTHONPYCACHEPREFIX={CACHE}/bytecode", sys.executable]
            os.execvp("sudo", ["sudo", "--", *python, "-m", "manor.cli.demo.main", *(argv or sys.argv[2:])])
    except (ManorError, OSError) as error:
        print(f"manor demo: {error}", file=sys.stderr)
        return 1
    say = Progress()
    figures = Figures(say)
    try:
        with exclusive_lock(DIRECTORY):
            ignore_signals()
            found = clean(DIRECTORY)
            example_site.forget()
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                signal.signal(number, stop)
            if options.clean:
                print("removed" if found else "nothing to remove")
                return 0
            return run(options, figures, say)
    except Stopped:
        print("\nmanor demo: stopped")
        return 0 if not options.check else 1
    except (ManorError, OSError) as error:
        show_figures(figures)
        print(f"manor demo: {error}", file=sys.stderr)
        return 1


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="manor demo",
        description="Run a cluster on this machine, with a Django site and a Compose project. Needs root.",
    )
    parser.add_argument(
        "--nodes", type=int, default=3, metavar="N", help=f"number of nodes, 1 to {NODES_MAX} (default: 3)"
    )
    parser.add_argument(
        "--listen",
        default="127.0.0.1",
        metavar="ADDRESS",
        help="address of the site and the web UI, which needs no login here (default: %(default)s)",
    )
    parser.add_argument("--check", action="store_true", help="test deployment and failover, print timings and exit")
    parser.add_argument("--keep", action="store_true", help="leave the cluster running on exit")
    parser.add_argument("--clean", action="store_true", help="remove the cluster of a killed or kept demo and exit")
    parser.add_argument("--copy-example", metavar="DIR", type=Path, help="only copy the Django project to DIR")
    options = parser.parse_args(argv)
    if not 1 <= options.nodes <= NODES_MAX:
        parser.error(f"argument --nodes: {options.nodes} is not within 1 to {NODES_MAX}")
    return options


def stop(_number: int, _frame: FrameType | None) -> None:
    ignore_signals()
    raise Stopped


def ignore_signals() -> None:
    """Ignore further signals, so that cleanup completes."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)


@contextlib.contextmanager
def exclusive_lock(directory: Path) -> Iterator[None]:
    """Hold the lock that allows one demo per machine."""
    directory.mkdir(parents=True, exist_ok=True)
    lock: IO[str]
    with open(directory / "lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ManorError("another `manor demo` is running on this machine; stop it first") from None
        yield


def run(options: argparse.Namespace, figures: Figures, say: Progress) -> int:
    phase = Phases(figures, say)
    base = phase("preparing the base image", lambda: base_tree(CACHE, say.detail))
    cluster = Cluster.create(DIRECTORY, label="demo", count=options.nodes, kept=KEPT)
    book = GuestBook(cluster, PROJECT, say.detail)
    try:
        phase(f"starting {options.nodes} nodes", lambda: start_machines(cluster, base))
        deploy_site(book, phase)
        figures.seconds("from nothing to a site that answers on every node", phase.total_s)
        from manor.cli.demo.proxy import DemoProxy

        site_url = f"http://{options.listen}:{SITE_PORT}/"
        playground = Playground(book, site_url)
        with DemoProxy(book, playground, options.listen, PAGES_PORT, SITE_PORT):
            if options.check:
                say("running the checks")
                Check(book, playground, figures, say).run()
                phase("the Compose project answers on every node", lambda: deploy_counter(book))
                show_figures(figures)
                return 0
            counter_url = try_compose_project(book, phase)
            pages_url = f"http://{options.listen}:{PAGES_PORT}/"
            print(f"\n  the web UI     {pages_url}\n  the site       {site_url}")
            print(f"  Compose app    {counter_url}\n", flush=True)
            if options.keep:
                return 0
            from manor.cli.demo.screen import show_until_stopped

            playground.start_load()
            try:
                show_until_stopped(book)
            finally:
                playground.stop_load()
                book.stop_commands()  # started from the playground
        return 0
    except (ManorError, OSError) as error:
        say(f"failed: {error}")
        raise
    finally:
        ignore_signals()
        if options.keep:  # also after a failure, for debugging
            print(f"The cluster is running: see `manor status --cluster {NAME}`; `manor demo --clean` removes it.")
        else:
            say("removing the cluster")
            take_down(cluster)


def try_compose_project(book: GuestBook, phase: Phases) -> str:
    """Return its URL, or why it failed. It needs a newer kernel than the rest of the demo, which goes on without it."""
    try:
        return phase("manor deploy, with compose.yaml", lambda: deploy_counter(book))
    except ManorError as error:
        return f"failed: {error}"


def take_down(cluster: Cluster) -> None:
    cluster.take_down()
    example_site.forget()


class Phases:
    """Announces, runs and times each phase."""

    def __init__(self, figures: Figures, say: Callable[[str], None]) -> None:
        self._figures = figures
        self._say = say
        self._began = time.monotonic()

    def __call__(self, what: str, work: Callable[[], T]) -> T:
        self._say(what)
        began = time.monotonic()
        result = work()
        self._figures.seconds(what, time.monotonic() - began)
        return result

    @property
    def total_s(self) -> float:
        return time.monotonic() - self._began


def start_machines(cluster: Cluster, base: Path) -> None:
    """Boot nodes as a hosting provider delivers them: Debian, sshd and an authorized key."""
    for name in cluster.names:
        cluster.make_disk(name, base)
    with ThreadPoolExecutor() as pool:
        list(pool.map(cluster.start_node, cluster.names))


def deploy_site(book: GuestBook, phase: Phases) -> None:
    """Follow the tutorial: set up the nodes, create the secrets, deploy."""
    prune_images(KEPT[IMAGES], before=time.time() - KEPT_S)
    book.copy_project()
    book.change("1")
    nodes = book.cluster.names
    phase("building the package", example_site.build_package)
    phase("manor setup", lambda: book.setup(*nodes))
    for name in nodes:  # cached objects may have another run's user id
        book.cluster.run(name, "chown", "--recursive", "verwalter:", IMAGES)
    book.write_secrets()
    phase("manor deploy", book.deploy)
    phase(
        "the site answers on every node",
        lambda: wait_until("the site", lambda: book.site_answers(nodes), within_s=SITE_WITHIN_S),
    )


def prune_images(images: Path, *, before: float) -> None:
    """Delete the images of earlier runs, keeping recent content-addressed objects (NODE/SANDBOX/.objects).

    There may be 100,000 files, so a low-priority background thread deletes them.
    """
    gone = images.with_name("gone")
    gone.mkdir(parents=True, exist_ok=True)
    for entry in images.glob("*/*/*"):
        if entry.name != OBJECTS:
            entry.rename(gone / f"{time.time_ns()}-{entry.name}")
    for objects in images.glob(f"*/*/{OBJECTS}"):
        for file in os.scandir(objects):
            if file.stat(follow_symlinks=False).st_ctime < before:
                os.unlink(file)

    def remove() -> None:
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), LEAST_URGENT)  # of this thread only
        remove_tree(gone)

    threading.Thread(target=remove, daemon=True).start()


class Progress:
    """Prints one line per phase. On a terminal, each detail line overwrites the previous one."""

    def __init__(self) -> None:
        self._terminal = sys.stdout.isatty()
        self._began = time.monotonic()

    def __call__(self, text: str) -> None:
        clear = "\x1b[2K\r" if self._terminal else ""
        print(f"{clear}[{time.monotonic() - self._began:6.1f} s] {text}", flush=True)

    def detail(self, text: str) -> None:
        if self._terminal:
            print(f"\x1b[2K\r           {text[:100]}", end="", flush=True)
        else:
            print(f"           {text}", flush=True)


def show_figures(figures: Figures) -> None:
    if not figures.rows:
        return
    width = max(len(what) for what, _ in figures.rows)
    print()
    for what, value in figures.rows:
        print(f"  {what:<{width}}  {value:>12}")
    print()


if __name__ == "__main__":
    sys.exit(main())
