"""Rebuild ten steps after changing the last, a middle or the first: vagga against `buildah build --layers`."""

from __future__ import annotations

import contextlib
import itertools
import tempfile
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from benchmarks import children
from benchmarks.measure import Row, Size, find_peer, in_turn, seconds
from benchmarks.rootfs import make_rootfs

STEPS = 10


def run(size: Size) -> Iterable[Row]:
    runs = 3 if size is Size.FULL else 1
    buildah = find_peer("buildah", "buildah", size)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="manor-bench-"))).resolve()
        (directory / "home").mkdir()
        make_rootfs(directory / "project/rootfs")
        store = ["--root", f"{directory}/store", "--runroot", f"{directory}/run"]
        if buildah is not None:
            stack.callback(children.run, [buildah, *store, "rmi", "--all", "--force"])
        fresh = itertools.count()
        for which, changed in (("last", STEPS), ("fifth", 5), ("first", 1)):
            works = [lambda changed=changed: by_vagga(directory, changed, next(fresh))]
            if buildah is not None:
                works.append(lambda changed=changed: by_buildah(directory, [buildah, *store], changed, next(fresh)))
            ours_s, *peers_s = in_turn(runs, *(partial(seconds, work) for work in works))
            what = f"{STEPS} steps, the {which} has changed"
            yield Row(what, ours_s, "s", "buildah", *peers_s)


def scripts(changed: int, number: int) -> list[str]:
    """Each step writes a small file; one of them has never been seen before."""
    return [f"echo {number if step == changed else 0} > /step{step}" for step in range(1, STEPS + 1)]


def by_vagga(directory: Path, changed: int, number: int) -> object:
    steps = "".join(f"    - !Sh {script}\n" for script in scripts(changed, number))
    text = f"containers:\n  c:\n    setup:\n    - !Copy {{ source: /work/rootfs, path: / }}\n{steps}"
    (directory / "project/vagga.yaml").write_text(text)
    environ = {"HOME": str(directory / "home"), "XDG_CACHE_HOME": "", "VAGGA_SETTINGS": ""}
    return children.run([children.ours("vagga"), "_build", "c"], cwd=directory / "project", environ=environ)


def by_buildah(directory: Path, buildah: list[str], changed: int, number: int) -> object:
    lines = ["FROM scratch", "COPY rootfs /", *(f"RUN {script}" for script in scripts(changed, number))]
    (directory / "project/Containerfile").write_text("\n".join(lines))
    options = ["--layers", "--isolation", "chroot", "--storage-driver", "overlay", "-t", "c"]
    return children.run([*buildah, "build", *options, str(directory / "project")])
