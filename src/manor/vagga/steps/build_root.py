"""The interface through which a build step changes its root: files, programs and caches.

Paths are the container's, and are resolved inside the root so that no symlink can escape it. Only programs may write to
the project at /work. Each runs in its own container.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import signal
import stat
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO, Final

from manor.host.container.launch import LaunchFailed, LaunchOptions, launch
from manor.host.container.plan import USUAL_CAPABILITIES, Mount, Plan
from manor.host.kernel import rooted_paths
from manor.host.kernel.files import remove_tree
from manor.vagga.errors import PreparationError, StepFailed, is_quiet
from manor.vagga.image_store.build_state import BuildState
from manor.vagga.image_store.file_index import Entry
from manor.vagga.image_store.store import Store, in_cache
from manor.vagga.image_store.unchanged_files import UnchangedFiles
from manor.vagga.inputs.file_digests import TEXT_BYTES_MAX, ProjectFiles
from manor.vagga.inputs.git_worktree import worktree_mounts
from manor.vagga.inputs.image_digests import PulledImage
from manor.vagga.inputs.path_rules import below_work, normal
from manor.vagga.redaction import Redactor, read_secrets, redact_urls
from manor.vagga.settings import Settings, expanded
from manor.vagga.steps.search_path import PATH, find_program
from manor.vagga.warm_start.exec_errors import diagnose
from manor.vagga.warm_start.runner import PROXIES, proxy_variables

TOOLS_DIRECTORY: Final = "/run/vagga"  # files lent to a step's programs; a tmpfs, so nothing stays in the image
CERTIFICATES: Final = f"{TOOLS_DIRECTORY}/certificates.crt"
CERTIFICATE_VARIABLES: Final = (
    "CURL_CA_BUNDLE", "GIT_SSL_CAINFO", "NODE_EXTRA_CA_CERTS", "PIP_CERT", "REQUESTS_CA_BUNDLE", "SSL_CERT_FILE",
)  # fmt: skip  # read by common TLS clients
EPOCH_MIN: Final = 315_532_800  # 1980, the earliest time that zip files and wheels can store
LAST_LINES: Final = 50
SKELETON: Final = ("dev", "etc", "proc", "run", "sys", "tmp", "work")
DIES_WITH_CALLER: Final = (
    "setpriv",
    "--pdeathsig",
    "KILL",
    "unshare",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount-proc",
)
HOST_FILES: Final = ("/etc/resolv.conf", "/etc/hosts")
BLOCK_BYTES: Final = 65536


class BuildRoot:
    """The root file system that one step builds.

    Args:
        root: where it is mounted, writable.
        log: gets a copy of the output.
        counted: the step's cache inputs, from its `counts`.
        fetch: calls the step's `fetch` outside of the user namespace.
        image_of: returns the root of another container's image.
        refresh_before: cached downloads older than this must be fetched again.
        is_empty: no earlier step has created files.
        force: `vagga _build --force`.
        container: the name of the one that is being built.
    """

    def __init__(
        self,
        *,
        root: Path,
        store: Store,
        settings: Settings,
        state: BuildState,
        files: ProjectFiles,
        log: BinaryIO,
        counted: Mapping[str, Any],
        fetch: Callable[[], Any],
        image_of: Callable[[str], Path],
        refresh_before: float = 0.0,
        is_empty: bool = False,
        force: bool = False,
        container: str = "",
    ) -> None:
        self.root = root
        self.settings = settings
        self.state = state
        self.files = files
        self.counted = counted
        self.fetch = fetch
        self.image_of = image_of
        self.refresh_before = refresh_before
        self.is_empty = is_empty
        self.force = force
        self.container = container
        self.at_success: list[Callable[[], None]] = []
        self.pulled: list[PulledImage] = []  # the registry images that the step has used
        self.unchanged: UnchangedFiles | None = None  # what the builder adds to the step's layer
        self.held = contextlib.ExitStack()
        self._store = store
        self._log = log
        self._lent: dict[str, tuple[Path, bool]] = {}  # path inside -> directory or file of the host, writable

    # Files

    def write(self, path: str, content: bytes, *, mode: int = 0o644) -> None:
        """Write a file owned by root, creating its parents and replacing an existing file or symlink."""
        with self._parent(path) as (parent, name):
            self._remove_existing(parent, name, path)
            fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode, dir_fd=parent)
            with open(fd, "wb") as file:
                file.write(content)
                os.fchmod(fd, mode)

    def read_text(self, path: str) -> str:
        """Read a text file of the image; empty if there is none."""
        try:
            return rooted_paths.read_inside(self.root, path, TEXT_BYTES_MAX).decode(errors="replace")
        except OSError:
            return ""

    def list_directory(self, path: str) -> list[str]:
        """List a directory of the image, sorted; empty if there is none."""
        return list_inside(self.root, path)

    def which(self, name: str) -> str | None:
        """Find a program of the image in the build's PATH."""
        return find_program(self.root, name, self.environment()["PATH"])

    def make_directory(self, path: str) -> None:
        """Create a directory and its parents (0755) if missing. Mount points may be created in the project too."""
        in_project = below_work(path)
        root, inner = (self.root, path) if in_project in (None, ".") else (self.files.root, in_project)
        try:
            os.close(rooted_paths.make_directories_inside(root, inner))
        except (NotADirectoryError, FileExistsError):
            raise PreparationError(f"cannot make the directory `{path}`: something else is in the way") from None

    def has_file_at_work(self) -> bool:
        """Return whether the image has something other than a directory where the project is mounted."""
        try:
            return not stat.S_ISDIR(rooted_paths.stat_inside(self.root, "/work").st_mode)
        except OSError:
            return False

    def empty_directory(self, path: str) -> None:
        """Delete a directory's content, if it exists."""
        inner = self._in_image(path)
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            fd = rooted_paths.open_inside(self.root, inner, os.O_RDONLY | os.O_DIRECTORY)
            try:
                for name in os.listdir(fd):
                    remove_tree(name, dir_fd=fd)
            finally:
                os.close(fd)

    def remove(self, path: str) -> None:
        """Delete a file, symlink or tree, if it exists."""
        inner = self._in_image(path)
        with (
            contextlib.suppress(FileNotFoundError, NotADirectoryError),
            rooted_paths.open_parent_inside(self.root, inner) as (parent, name),
        ):
            remove_tree(name, dir_fd=parent)

    def place(self, path: str, *, directory: bool) -> Path:
        """Return the host path at which to create an entry, with its parents created and symlinks resolved.

        With `directory`, an existing directory or a symlink to one is kept. Any other existing file is deleted.
        """
        inner = self._in_image(path)
        if inner == "/":
            return self.root
        if directory:
            with contextlib.suppress(OSError):
                return _host_path(rooted_paths.open_inside(self.root, inner, os.O_PATH | os.O_DIRECTORY))
        with self._parent(path) as (parent, name):
            self._remove_existing(parent, name, path)
            return Path(os.readlink(f"/proc/self/fd/{parent}")) / name

    def merge(
        self,
        tree: Path,
        path: str,
        entries: Iterable[tuple[str, os.stat_result]],
        put: Callable[[Path, Path, os.stat_result], None],
    ) -> None:
        """Merge entries of a host tree into a directory, replacing existing files.

        `put` is called for each file, and for each directory that had to be created.
        """
        places = {"": self.place(path, directory=True)}
        places[""].mkdir(exist_ok=True)
        for inner, status in entries:
            above, _, name = inner.rpartition("/")
            if stat.S_ISDIR(status.st_mode):
                place = places[inner] = self.place(f"{path}/{inner}", directory=True)  # follows a symlink
                if place.exists():
                    continue
                place.mkdir()
            else:
                place = places[above] / name
                place.unlink(missing_ok=True)
            put(tree / inner, place, status)

    def take_unchanged(self, purpose: str, wanted: Mapping[str, Entry]) -> Collection[str]:
        """Return the paths that the step need not write, because its previous layer has them. Call it once."""
        self.unchanged = UnchangedFiles(self._store, purpose, force=self.force)
        self.unchanged.take(wanted)
        return self.unchanged.entries.keys()

    def refuse_mount_point(self, path: str) -> None:
        """Refuse paths that vagga mounts over during a build."""
        if normal(path) in (*(f"/{name}" for name in SKELETON if name != "etc"), *self.state.caches):
            raise PreparationError(f"`{path}` is a mount point of the build; choose a directory of the image")

    @staticmethod
    def _in_image(path: str) -> str:
        """Refuse project paths: a running command could replace a directory there by a symlink while we write."""
        if below_work(path) not in (None, "."):
            raise PreparationError(f"`{path}` is in the project, not in the image; let `!Sh` change it")
        return normal(path)

    def _parent(self, path: str) -> contextlib.AbstractContextManager[tuple[int, str]]:
        inner = self._in_image(path)
        self.make_directory(os.path.dirname(inner))
        return rooted_paths.open_parent_inside(self.root, inner)

    @staticmethod
    def _remove_existing(parent: int, name: str, path: str) -> None:
        try:
            status = os.stat(name, dir_fd=parent, follow_symlinks=False)
        except FileNotFoundError:
            return
        if stat.S_ISDIR(status.st_mode):
            raise PreparationError(f"cannot write `{path}`: a directory is in the way")
        os.unlink(name, dir_fd=parent)

    # Programs

    def lend(self, host: Path, path: str, *, writable: bool = False) -> None:
        """Mount a host file or directory for the rest of this step's programs."""
        self._lent[path] = (host, writable)

    def cache(self, name: str) -> Path:
        """Return a cache directory, creating it if needed."""
        return in_cache(self._store.cache, name)

    def close(self) -> None:
        """Remove the step's temporary directories."""
        self.held.close()

    def own_directory(self, beside: Path) -> Path:
        """Create a temporary directory in `beside`, which lasts until the step ends."""
        return self.held.enter_context(self._store.unfinished(beside))

    def run(
        self,
        words: Sequence[str],
        *,
        environ: Mapping[str, str] = {},
        user: Sequence[int] = (0, 0),
        directory: str = "/work",
        isolated: bool = False,
    ) -> None:
        """Run a program in the root, then kill its remaining processes. Raises StepFailed unless it exits with 0."""
        variables = {**self.environment(), **environ}
        plan = self._plan(words, variables, user, directory)
        plan["namespaces"] = ("network",) if isolated else ()
        output, said = os.pipe()
        line, ours = os.pipe()
        try:
            started = launch(plan, (None, said, said), LaunchOptions(line=line, adopts=False))
        except LaunchFailed as error:
            os.close(output)
            searched = "" if "/" in words[0] else f", searched in PATH={variables['PATH']}"
            cause = diagnose(plan) or f"{error}{searched}"
            raise StepFailed(f"cannot run `{_shown(words)}`: {cause}") from None
        finally:
            os.close(said)
            os.close(line)
        last = self._relay(output)
        _, status = os.waitpid(started.pid, 0)
        os.close(started.pidfd)
        os.close(ours)
        code = os.waitstatus_to_exitcode(status)
        _check(words, code, last, diagnose(plan) if code in (2, 126, 127) else None)

    def tell(self, text: str) -> None:
        """Add a line to the build output."""
        self._log.write(f"{text}\n".encode())
        if not is_quiet():
            print(text, file=sys.stderr, flush=True)

    def shell(self) -> None:
        """Open an interactive shell in the root."""
        from manor.host.container.terminal import SharedTerminal

        plan = self._plan(["/bin/sh"], {**self.environment(), "TERM": os.environ.get("TERM", "dumb")}, (0, 0), "/work")
        plan["group"] = "terminal"
        fd = os.open("/dev/tty", os.O_RDWR)
        signal.signal(signal.SIGTTOU, signal.SIG_IGN)
        terminal = SharedTerminal()
        line, ours = os.pipe()
        started = launch(plan, (fd, fd, fd), LaunchOptions(line=line, adopts=False))
        os.waitpid(started.pid, 0)
        terminal.give_back()
        os.close(ours)

    def run_on_host(
        self,
        words: Sequence[str],
        *,
        environ: Mapping[str, str] = {},
        observe: Callable[[bytes], None] | None = None,
        hide: re.Pattern[bytes] | None = None,
        rewrite: Callable[[bytes], bytes] | None = None,
    ) -> None:
        """Run a host program in the build's user namespace, in a PID namespace that dies with this process.

        What matches `hide` is left out of its output. `rewrite` changes the lines that are shown, but not the log.
        """
        wrapped = [*DIES_WITH_CALLER, *words]
        variables = {"PATH": PATH, "HOME": "/", "LANG": "C.UTF-8", **self.proxies(), **environ}
        with subprocess.Popen(
            wrapped, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=variables
        ) as process:
            assert process.stdout is not None
            last = self._relay(os.dup(process.stdout.fileno()), observe, hide, rewrite)
        _check(words, process.returncode, last)

    def environment(self) -> dict[str, str]:
        """Return the environment of the step's programs. Of the caller's variables only proxies are passed."""
        epoch = self.state.epoch_or_default
        variables = {"PATH": PATH, "HOME": "/tmp", "TERM": "dumb", "LANG": "C.UTF-8", **self.proxies()}
        if epoch >= EPOCH_MIN:
            variables["SOURCE_DATE_EPOCH"] = str(epoch)
        if self.state.distribution is not None and self.state.distribution.name in ("debian", "ubuntu"):
            variables["DEBIAN_FRONTEND"] = "noninteractive"
        if self.settings.certificates is not None:
            variables |= dict.fromkeys(CERTIFICATE_VARIABLES, CERTIFICATES)
        shadowed = {name.swapcase() for name in self.state.environ if name.lower() in PROXIES}
        return {name: value for name, value in variables.items() if name not in shadowed} | self.state.environ

    @staticmethod
    def proxies() -> dict[str, str]:
        return proxy_variables(os.environ)

    def _plan(self, words: Sequence[str], variables: Mapping[str, str], user: Sequence[int], directory: str) -> Plan:
        return Plan(
            mounts=self._mounts(),
            argv=words,
            environment=[f"{name}={value}" for name, value in variables.items()],
            directory=directory,
            user=user,
            capabilities=USUAL_CAPABILITIES if user[0] == 0 else 0,
        )

    def _mounts(self) -> list[Mount]:
        """Return the mounts for a program, creating missing mount points."""
        if self.has_file_at_work():
            raise PreparationError("the image has a file `/work`, where a build step gets the project; rename it")
        for name in SKELETON:
            self.make_directory(f"/{name}")
        mounts: list[Mount] = [
            ("device", (str(self.root), ""), "/", 0, 0),
            ("read-only", ("/sys", ""), "/sys", 0, 0),
            ("tmpfs", None, "/run", 0o755, 100 << 20),
            ("directory", None, "/run/shm", 0o1777, 0),
            ("directory", None, TOOLS_DIRECTORY, 0o755, 0),
            *self._project_mounts(),
        ]
        for path in HOST_FILES:
            if os.path.isfile(path):
                if not self._is_file(path):
                    self.write(path, b"")
                mounts.append(("read-only", (os.path.realpath(path), ""), path, 0, 0))
        if self.settings.certificates is not None:
            mounts.append(("read-only", (self.settings.certificates, ""), CERTIFICATES, 0, 0))
        if self.settings.build_secrets:
            mounts.append(("directory", None, "/run/secrets", 0o755, 0))
            for name, file in self.settings.build_secrets.items():
                mounts.append(("read-only", (os.path.realpath(expanded(file)), ""), f"/run/secrets/{name}", 0, 0))
        lent = {path: (self.cache(name), True) for path, name in self.state.caches.items()}
        lent |= {path: value for path, value in self._lent.items() if path != "/work"}
        for path, (host, writable) in lent.items():
            if not path.startswith(f"{TOOLS_DIRECTORY}/"):
                self.make_directory(path)
            mounts.append(("writable" if writable else "read-only", self._store.source(host), path, 0, 0))
        return mounts

    def _project_mounts(self) -> list[Mount]:
        """Mount the project at /work, or the copy that the step has lent in its place."""
        project = self.files.root
        git = worktree_mounts(project, self._store)
        if "/work" not in self._lent:
            mounts = self._store.guarded([("writable", (str(project), ""), "/work", 0, 0)])
            for path, directory in self.state.mounts.items():
                if self.list_directory(directory):
                    self.make_directory(path)
                    mounts.append(("writable", (str(self.root), directory), path, 0, 0))
            return [*mounts, *git]
        if (project / ".git").is_dir() and not (project / ".git").is_symlink():  # packages derive versions from tags
            git = [("read-only", (str(project), ".git"), "/work/.git", 0, 0)]
        return [("writable", self._store.source(self._lent["/work"][0]), "/work", 0, 0), *git]

    def _is_file(self, path: str) -> bool:
        try:
            return stat.S_ISREG(rooted_paths.stat_inside(self.root, path, follow=False).st_mode)
        except OSError:
            return False

    def _relay(
        self,
        output: int,
        observe: Callable[[bytes], None] | None = None,
        hide: re.Pattern[bytes] | None = None,
        rewrite: Callable[[bytes], bytes] | None = None,
    ) -> list[str]:
        """Copy output to stderr and the log with secrets masked, and return its last lines. `observe` gets it too."""
        last: deque[str] = deque(maxlen=LAST_LINES)
        rest = b""
        redactor = Redactor(read_secrets(map(expanded, self.settings.build_secrets.values())))
        with open(output, "rb", buffering=0) as stream:
            for masked in redactor.stream(iter(lambda: stream.read(BLOCK_BYTES), b"")):
                block = hide.sub(b"", masked) if hide else masked
                self._log.write(block)
                if observe is not None:
                    observe(block)
                if rewrite is not None:
                    block = rewrite(block)
                if not is_quiet():
                    sys.stderr.buffer.write(block)
                    sys.stderr.flush()
                *lines, rest = (rest + block).split(b"\n")
                last.extend(line.decode(errors="replace") for line in lines)
                rest = rest[-BLOCK_BYTES:]
        self._log.flush()
        return [*last, rest.decode(errors="replace")] if rest else list(last)


def list_inside(root: Path, path: str) -> list[str]:
    """List a directory inside `root`, sorted; empty if there is none."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as held:
        held.callback(os.close, directory := rooted_paths.open_inside(root, path, os.O_RDONLY | os.O_DIRECTORY))
        return sorted(os.listdir(directory))
    return []


def _check(words: Sequence[str], status: int, last: Sequence[str], cause: str | None = None) -> None:
    if status == 0:
        return
    number = -status if status < 0 else status - 128 if status > 128 else 0
    ending = f"was killed by signal {number}" if number else f"exited with status {status}"
    tail = "".join(f"\n    {line}" for line in last) if is_quiet() else ""
    error = StepFailed(f"`{_shown(words)}` {ending}{f'; {cause}' if cause else ''}{tail}")
    error.output = "\n".join(last)
    raise error


def _host_path(fd: int) -> Path:
    try:
        return Path(os.readlink(f"/proc/self/fd/{fd}"))
    finally:
        os.close(fd)


def _shown(words: Sequence[str]) -> str:
    line = " ".join(shlex.join(map(redact_urls, words)).split())
    return line if len(line) <= 200 else line[:199] + "…"
