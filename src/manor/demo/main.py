"""`manor demo`: a whole cluster on this machine with the tutorial's site on it. Start reading here."""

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

from manor.config.errors import ManorError
from manor.delivery.receiver import OBJECTS
from manor.demo import example_site
from manor.demo.base_image import base_tree
from manor.demo.check import Check, Figures
from manor.demo.cluster import NODES_MAX, Cluster, clean
from manor.demo.example_site import NAME, GuestBook
from manor.demo.playground import Playground
from manor.demo.wait import wait_until
from manor.kernel.files import remove_tree

DIRECTORY = Path("/var/lib/manor-demo")
# Kept between runs, so that the second starts in seconds: the nodes' Debian, what vagga has built, and the images that
# were delivered to the nodes.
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
    """Somebody asked the demo to end."""


def main(argv: Sequence[str] | None = None) -> int:
    options = parse_options(argv)
    if os.geteuid() != 0:
        # Namespaces of whole machines need root; sudo asks the person, who sees what for.
        os.execvp("sudo", ["sudo", "--", sys.executable, "-m", "manor.demo.main", *(argv or sys.argv[2:])])
    say = Progress()
    figures = Figures(say)
    try:
        with only_one(DIRECTORY):
            finish_undisturbed()
            found = clean(DIRECTORY)
            example_site.forget()
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                signal.signal(number, stop)
            if options.clean:
                print("taken away" if found else "nothing was left")
                return 0
            return run(options, figures, say)
    except Stopped:
        print("\nmanor demo: stopped, nothing is left behind")
        return 0 if not options.check else 1
    except (ManorError, OSError) as error:
        show_figures(figures)
        print(f"manor demo: {error}", file=sys.stderr)
        return 1


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="manor demo", description="Several nodes on this machine, with a site on them."
    )
    parser.add_argument("--nodes", type=int, default=3, metavar="N", help=f"1 to {NODES_MAX}, default 3")
    parser.add_argument("--listen", default="127.0.0.1", metavar="ADDRESS", help="of the pages and the site")
    parser.add_argument("--check", action="store_true", help="use it, break it, measure, end with 0 or 1")
    parser.add_argument("--keep", action="store_true", help="leave the cluster running at the end; --clean ends it")
    parser.add_argument("--clean", action="store_true", help="take away what a killed or kept demo left, and end")
    options = parser.parse_args(argv)
    if not 1 <= options.nodes <= NODES_MAX:
        parser.error(f"argument --nodes: {options.nodes} is not within 1 to {NODES_MAX}")
    return options


def stop(_number: int, _frame: FrameType | None) -> None:
    finish_undisturbed()
    raise Stopped


def finish_undisturbed() -> None:
    """Taking down is not to be interrupted by impatience; `--clean` is for those who use KILL."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)


@contextlib.contextmanager
def only_one(directory: Path) -> Iterator[None]:
    """One demo at a time on a machine; the lock vanishes with the process."""
    directory.mkdir(parents=True, exist_ok=True)
    lock: IO[str]
    with open(directory / "lock", "w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ManorError("another `manor demo` runs on this machine; end it first") from None
        yield


def run(options: argparse.Namespace, figures: Figures, say: Progress) -> int:
    phase = Phases(figures, say)
    base = phase("a Debian for the nodes", lambda: base_tree(CACHE, say.detail))
    cluster = Cluster.create(DIRECTORY, label="demo", count=options.nodes, kept=KEPT)
    book = GuestBook(cluster, PROJECT, say.detail)
    try:
        phase(f"starting {options.nodes} bare machines", lambda: start_machines(cluster, base))
        bring_the_site(book, phase)
        figures.seconds("from nothing to a site that answers on every node", phase.total_s)
        from manor.demo.proxy import Front

        site_url = f"http://{options.listen}:{SITE_PORT}/"
        playground = Playground(book, site_url)
        with Front(book, playground, options.listen, PAGES_PORT, SITE_PORT):
            if options.check:
                say("checking: use it, change it, break it")
                Check(book, playground, figures, say).run()
                show_figures(figures)
                return 0
            pages_url = f"http://{options.listen}:{PAGES_PORT}/"
            print(f"\n  the cluster    {pages_url}\n  the site       {site_url}\n", flush=True)
            if options.keep:
                return 0
            from manor.demo.screen import show_until_stopped

            playground.start_load()
            try:
                show_until_stopped(book)
            finally:
                playground.stop_load()
                book.stop_commands()  # of a button that was pressed last
        return 0
    except (ManorError, OSError) as error:
        say(f"failed: {error}")
        raise
    finally:
        finish_undisturbed()
        if options.keep:  # after a failure too: whoever keeps it wants to look
            print(f"The cluster goes on; `manor status --cluster {NAME}` asks it, `manor demo --clean` ends it.")
        else:
            say("taking everything down")
            take_down(cluster)


def take_down(cluster: Cluster) -> None:
    cluster.take_down()
    example_site.forget()


class Phases:
    """Runs one after the other, saying what and measuring how long."""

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
    """As they come from a provider: Debian, sshd, our key."""
    for name in cluster.names:
        cluster.make_disk(name, base)
    with ThreadPoolExecutor() as pool:
        list(pool.map(cluster.start_node, cluster.names))


def bring_the_site(book: GuestBook, phase: Phases) -> None:
    """The tutorial, word by word."""
    forget_images(KEPT[IMAGES], before=time.time() - KEPT_S)
    book.copy_project()
    book.change("1")
    nodes = book.cluster.names
    phase("the package", example_site.build_package)
    phase("manor setup", lambda: book.setup(*nodes))
    for name in nodes:  # what was kept may be of another run's user
        book.cluster.run(name, "chown", "--recursive", "verwalter:", IMAGES)
    book.write_secrets()
    phase("manor deploy", book.deploy)
    phase(
        "the site answers on every node",
        lambda: wait_until("the site", lambda: book.site_answers(nodes), within_s=SITE_WITHIN_S),
    )


def forget_images(images: Path, *, before: float) -> None:
    """Of former runs only what deliveries share is kept, and of that nothing old; NODE/SANDBOX/.objects/OBJECT.

    A hundred thousand files take their time to vanish: they do while nobody else wants the processor.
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
    """One line a phase; on a terminal the newest detail is shown below it and overwritten."""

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
