"""`vagga _doctor`: check that this machine can build and run containers, and name the remedy for each problem."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from manor.config import findings
from manor.config.errors import ManorError
from manor.config.findings import Severity
from manor.host.container.launch import BWRAP, INIT, LaunchFailed, LaunchOptions, launch
from manor.host.container.plan import Plan
from manor.host.container.requirements import KERNEL_LEAST, bubblewrap_problem
from manor.host.kernel import mounts
from manor.host.kernel.files import remove_tree
from manor.host.kernel.process import kernel_version
from manor.vagga.build.garbage_collection import ALL_IDS
from manor.vagga.build.user_namespace import run_in_user_namespace
from manor.vagga.errors import PreparationError, cleanup_on_signal, describe_os_error
from manor.vagga.id_ranges import maps_for
from manor.vagga.image_store.store import locked, storage_problem
from manor.vagga.project.loader import read_project
from manor.vagga.steps.bases import DEBIAN_KEYRING

BUILDAH: Final = "buildah, for `!Dockerfile`"  # optional: it does not affect the exit status


@cleanup_on_signal()
def run_checks(*, as_json: bool) -> int:
    """Print the findings. Returns 0, or 121 if something required is missing."""
    results = [_run_check(what, check) for what, check in CHECKS.items()]
    rows = [{"what": one.at, "works": one.severity is Severity.PASSED, "remedy": one.message} for one in results]
    if as_json:
        print(msgspec.json.format(msgspec.json.encode(rows)).decode())
    else:
        for row in rows:
            print(f"{'ok' if row['works'] else 'MISSING':8}{row['what']}{': ' * bool(row['remedy'])}{row['remedy']}")
    return 121 if any(finding.is_failure for finding in results) else 0


def _run_check(what: str, check: Callable[[], None]) -> findings.Finding:
    severity = Severity.WARNING if what == BUILDAH else Severity.ERROR
    try:
        check()
    except (ManorError, LaunchFailed) as error:
        return findings.Finding(severity, str(error), what)
    except OSError as error:
        return findings.Finding(severity, describe_os_error(error), what)
    return findings.Finding(Severity.PASSED, "", what)


def _program(path: str, package: str) -> Callable[[], None]:
    def check() -> None:
        if not (path.endswith(".gpg") and os.path.isfile(path)) and shutil.which(path) is None:
            raise PreparationError(f"`{path}` is missing; install the package `{package}`")

    return check


def _kernel() -> None:
    if kernel_version() < KERNEL_LEAST:
        raise PreparationError(
            f"Linux {os.uname().release} is too old; upgrade to {'.'.join(map(str, KERNEL_LEAST))} or newer"
        )


def _bubblewrap() -> None:
    _program(BWRAP, "bubblewrap")()
    if problem := bubblewrap_problem(BWRAP):
        raise PreparationError(problem)


def _executable_storage() -> None:
    if os.statvfs(_here()).f_flag & os.ST_NOEXEC:
        raise storage_problem(Path(_here()), "is mounted noexec")


def _id_helpers() -> None:
    if os.getuid() != 0:
        for program in ("newuidmap", "newgidmap"):
            _program(program, "uidmap")()


def _overlays() -> None:
    """Mount an overlay and delete a file in it, since not every file system allows whiteouts."""

    def work(_: object) -> None:
        for name in ("lower", "diff", "work", "root"):
            (place / name).mkdir()
        (place / "lower/file").touch()
        upper, options = place / "diff", {"userxattr": None, "volatile": None}
        mounts.overlay(place / "root", lower=[place / "lower"], upper=upper, work=place / "work", options=options)
        (place / "root/file").unlink()

    place = Path(tempfile.mkdtemp(prefix=".vagga-doctor-", dir=_here()))
    try:
        run_in_user_namespace(maps_for(ALL_IDS, ALL_IDS), work)
    except ManorError as error:
        raise PreparationError(f"{error}; set `storage-dir` to a directory on a local file system") from None
    finally:
        remove_tree(place)


def _locks() -> None:
    with tempfile.TemporaryDirectory(prefix=".vagga-doctor-", dir=_here()) as place, locked(Path(place, "lock")):
        return


def _container() -> None:
    """Start a container on the host's own root file system."""
    plan = Plan(mounts=(("read-only", ("/", ""), "/", 0, 0),), argv=["/bin/true"], environment=(), user=(0, 0))
    try:
        ids = maps_for(ALL_IDS, ALL_IDS).texts
        started = launch(plan, (None, None, None), LaunchOptions(ids=ids, adopts=False))
    except LaunchFailed as error:
        advice = ""
        if re.search(r"\bproc\b", str(error)):  # bwrap has one exit status for every failure
            advice = "; if this is a container itself, it must show all of /proc"
        raise PreparationError(f"{error}{advice}") from None
    os.waitpid(started.pid, 0)


def _here() -> str:
    """Return the directory to test: `storage-dir` if set, else the current one if it is writable."""
    with contextlib.suppress(ManorError):
        if storage := read_project().settings.directory("storage_dir"):
            return str(storage)
    return os.getcwd() if os.access(os.getcwd(), os.W_OK) else tempfile.gettempdir()


CHECKS: Final[dict[str, Callable[[], None]]] = {
    "kernel": _kernel,
    "bubblewrap": _bubblewrap,
    "manor-init": _program(INIT, "manor"),
    "newuidmap and newgidmap": _id_helpers,
    "subordinate ids": lambda: (maps_for(ALL_IDS, ALL_IDS), None)[1],
    "user namespaces": lambda: run_in_user_namespace(maps_for(("0",), ("0",)), lambda _: None),
    "overlays in this directory": _overlays,
    "locks in this directory": _locks,
    "programs in this directory": _executable_storage,
    "a container": _container,
    "mmdebstrap, for `!Debian`": _program("mmdebstrap", "mmdebstrap"),
    "Debian's keys, for `!Debian`": _program(str(DEBIAN_KEYRING), "debian-archive-keyring"),
    "skopeo, for `!Image`": _program("skopeo", "skopeo"),
    "git, for `!Git`": _program("git", "git"),
    BUILDAH: _program("buildah", "buildah"),
}
