"""Run `true` in a built image: vagga against `podman run`, and against plain bubblewrap as the lower bound."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path

from benchmarks import children
from benchmarks.measure import Row, Size, find_peer, in_turn, seconds
from benchmarks.rootfs import make_rootfs
from manor.host.container.launch import BWRAP
from manor.host.kernel import cgroups

CONFIG = """\
containers:
  tiny:
    setup:
    - !Copy { source: /work/rootfs, path: / }
    - !Depends src
commands:
  nothing: !Command
    container: tiny
    run: [/bin/true]
"""
FILES = 2_000  # that the image depends on
MANY_FILES = 50_000
SETTLED_S = 2.1  # a plan is kept when nothing it stands on is younger


def run(size: Size) -> Iterable[Row]:
    runs = 15 if size is Size.FULL else 1
    podman = find_peer("podman", "podman", size)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="manor-bench-"))).resolve()
        rootfs = make_rootfs(directory / "project/rootfs")
        works = [warm_vagga(directory, FILES), bubblewrap_alone(rootfs), lambda: children.run(["/bin/true"])]
        if podman is not None:
            works.append(stack.enter_context(podman_run(podman, directory, rootfs)))
        works.insert(0, planned_anew(directory))
        anew_s, ours_s, alone_s, program_s, *podman_s = in_turn(runs, *(partial(seconds, work) for work in works))
    what = "vagga starts `true`, image built"
    for peer_s in podman_s:
        yield Row(what, ours_s, "s", "podman run", peer_s)
    yield Row(what, ours_s, "s", "bwrap alone", alone_s)
    yield Row("the same above the program started directly", ours_s - program_s, "s")
    yield Row("vagga without a cached plan, nothing to build", anew_s, "s")
    many = MANY_FILES if size is Size.FULL else FILES
    with tempfile.TemporaryDirectory(prefix="manor-bench-") as name:
        directory = Path(name).resolve()
        make_rootfs(directory / "project/rootfs")
        works = [warm_vagga(directory, many), planned_anew(directory)]
        warm_s, anew_s = in_turn(runs, *(partial(seconds, work) for work in works))
    yield Row(f"the warm start with {many:,} files that count", warm_s, "s")
    yield Row("the same without a cached plan", anew_s, "s")


def warm_vagga(directory: Path, files: int) -> Callable[[], object]:
    project, home = directory / "project", directory / "home"
    home.mkdir()
    (project / "vagga.yaml").write_text(CONFIG)
    (project / "src").mkdir()
    for number in range(files):
        (project / f"src/{number}").write_text(str(number))
    start = partial(vagga, directory, "nothing")
    start()  # builds the image
    time.sleep(SETTLED_S)
    return start


def planned_anew(directory: Path) -> Callable[[], object]:
    """A flag keeps vagga from the plan that it has kept."""
    return partial(vagga, directory, "--no-prerequisites", "nothing")


def vagga(directory: Path, *words: str) -> bytes:
    environ = {"HOME": str(directory / "home"), "XDG_CACHE_HOME": "", "VAGGA_SETTINGS": ""}
    return children.run([children.ours("vagga"), *words], cwd=directory / "project", environ=environ)


def bubblewrap_alone(rootfs: Path) -> Callable[[], object]:
    """The same files in namespaces of the same kinds."""
    options = ["--unshare-user", "--unshare-pid", "--unshare-ipc", "--ro-bind", str(rootfs), "/", "--proc", "/proc"]
    return lambda: children.run([BWRAP, *options, "--dev", "/dev", "/bin/true"])


@contextlib.contextmanager
def podman_run(
    program: str, directory: Path, rootfs: Path, *more: str, words: Sequence[str] = ("/bin/true",)
) -> Iterator[Callable[[], object]]:
    """podman with a store of its own. The limits are explicit: it refuses to start where the hard ones are low."""
    store, parent = directory / "podman", f"/{directory.name}-podman"
    podman = [program, "--root", f"{store}/root", "--runroot", f"{store}/run", "--tmpdir", f"{store}/tmp"]
    podman += ["--runtime", "runc", "--cgroup-manager", "cgroupfs", "--events-backend", "none"]
    archive = shutil.make_archive(str(directory / "rootfs"), "tar", rootfs)
    options = [
        *more,
        "--rm",
        "--network",
        "none",
        "--cgroup-parent",
        parent,
        "--ulimit",
        "nofile=1024:1024",
        "--ulimit",
        "nproc=1024:1024",
    ]
    try:
        children.run([*podman, "import", archive, "localhost/tiny:1"])
        yield lambda: children.run([*podman, "run", *options, "localhost/tiny:1", *words])
    finally:
        children.run([*podman, "rm", "--all", "--force", "--time", "0"])
        children.run([*podman, "system", "reset", "--force"])
        cgroups.kill_all(parent)  # monitors of detached containers exit slowly
        cgroups.remove(parent)
