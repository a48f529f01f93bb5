"""Distribution packages through apt and apk: `!Repo`, `!AptTrust`, `!Install`, `!BuildDeps`.

apt's lists and archives are kept in the cache, never in a layer. Each step works on its own hard links to them, so
parallel builds do not interfere, and adds its downloads to the cache when it succeeds.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Final

from manor.host.kernel import rooted_paths
from manor.host.kernel.files import remove_tree
from manor.vagga.errors import PreparationError, StepFailed
from manor.vagga.image_store.build_state import Distribution
from manor.vagga.image_store.store import locked
from manor.vagga.inputs.downloads import Fetcher, url_cache_input, url_problem
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.steps.apt_sources import UBUNTU_ARCHIVE, apply_ubuntu_mirror, configured_sources, source_files
from manor.vagga.steps.step import CacheInputs, Problems, Step

if TYPE_CHECKING:
    from manor.vagga.steps.build_root import BuildRoot

LISTS: Final = "/var/lib/apt/lists"
ARCHIVES: Final = "/var/cache/apt/archives"
LISTS_FRESH_S: Final = 12 * 3600.0
UPDATED: Final = "updated"  # a stamp file for the last `apt-get update`
HOST_OPTIONS: Final = "/run/vagga/apt.conf"
HOST_TIMEOUT_S: Final = 10.0
CLEANED: Final = (
    "/var/cache/apt/pkgcache.bin", "/var/cache/apt/srcpkgcache.bin", "/var/cache/ldconfig/aux-cache",
    "/var/log/alternatives.log", "/var/log/apt", "/var/log/bootstrap.log", "/var/log/dpkg.log", "/var/cache/apk",
)  # fmt: skip
MIRRORS: Final = {"debian": "http://deb.debian.org/debian", "ubuntu": "http://archive.ubuntu.com/ubuntu"}

POLICY: Final = b"#!/bin/sh\n# services are not started while an image is built\nexit 101\n"
APT_CONFIGURATION: Final = b"""\
APT::Install-Recommends "false";
APT::Install-Suggests "false";
APT::Sandbox::User "root";
Acquire::Languages "none";
"""


class Repo(Step, frozen=True, kw_only=True):
    """Add a package repository: `SUITE/COMPONENT` of the distribution's mirror, or any URL."""

    content: ClassVar[str] = "repository"
    content_or_mapping: ClassVar[bool] = True
    layer_format: ClassVar[int] = 1

    repository: str | None = None
    url: str | None = None
    suite: str | None = None
    components: tuple[str, ...] = ()

    def __problems__(self) -> Problems:
        if (self.repository is None) == (self.url is None):
            yield (), "give either `[SUITE/]COMPONENT`, or `url`, `suite` and `components`"
        elif any(re.search(r"[\s#]", text) for text in (self.repository or "", self.url or "", *self.components)):
            yield (), "a repository cannot contain spaces or `#`; remove them"

    def build(self, guest: BuildRoot) -> None:
        there = distribution(guest)
        suite, _, component = (self.repository or "").rpartition("/")
        if there.name == "alpine":
            text = rooted_paths.read_inside(guest.root, "/etc/apk/repositories", 1 << 16).decode()
            mirror = text.split("/v")[0].strip()
            line = self.url or f"{mirror}/{suite or there.release}/{component}"
            guest.write("/etc/apk/repositories", f"{text.rstrip()}\n{line}\n".encode())
            return
        own = guest.settings.debian_mirror if there.name == "debian" else guest.settings.ubuntu_mirror
        apply_ubuntu_mirror(guest)
        sources = list(configured_sources(guest))
        official = (source.url for source in sources if UBUNTU_ARCHIVE.fullmatch(source.url))  # differs on Arm
        url = self.url or own or next(official, MIRRORS[there.name])
        # apt rejects two entries for one repository unless they name the same keyring.
        keyring = next((source.signed_by for source in sources if source.url == url.rstrip("/")), "")
        options = f"[signed-by={keyring}] " if keyring else ""
        components = " ".join(self.components) or component or "main"
        line = f"deb {options}{url} {self.suite or suite or there.release} {components}\n"
        name = hashlib.sha256(line.encode()).hexdigest()[:8]
        guest.write(f"/etc/apt/sources.list.d/vagga-{name}.list", line.encode())


class AptTrust(Step, frozen=True, kw_only=True):
    """Trust the signing key of a third-party repository."""

    remote: ClassVar[bool] = True

    url: str
    sha256: str | None = None

    def __problems__(self) -> Problems:
        if problem := url_problem(self.url):
            yield ("url",), problem

    def counts(self, files: ProjectFiles) -> CacheInputs:
        return {"key": url_cache_input(self.url, self.sha256, files)}

    def fetch(self, fetcher: Fetcher) -> Any:
        return str(fetcher.file(self.url, self.sha256))

    def build(self, guest: BuildRoot) -> None:
        content = Path(guest.fetch()).read_bytes()
        ending = "asc" if content.startswith(b"-----BEGIN") else "gpg"
        guest.write(f"/etc/apt/trusted.gpg.d/vagga-{hashlib.sha256(content).hexdigest()[:8]}.{ending}", content)


class Install(Step, frozen=True):
    """Install packages."""

    content: ClassVar[str] = "packages"

    packages: tuple[str, ...]

    def build(self, guest: BuildRoot) -> None:
        install_packages(guest, self.packages)


class BuildDeps(Step, frozen=True):
    """Install packages for the build only. They are removed at the end unless an `!Install` package needs them."""

    content: ClassVar[str] = "packages"

    packages: tuple[str, ...]

    def build(self, guest: BuildRoot) -> None:
        install_packages(guest, (), for_build=self.packages)


def distribution(guest: BuildRoot) -> Distribution:
    """Return the root's distribution, detecting it from /etc/os-release after steps such as `!Image`."""
    if guest.state.distribution is None:
        guest.state.distribution = _found_distribution(guest)
    return guest.state.distribution


def install_packages(guest: BuildRoot, packages: Sequence[str], *, for_build: Sequence[str] = ()) -> None:
    """Install packages. Those in `for_build` are removed at the end of the build."""
    words = [*packages, *for_build]
    for word in words:
        if word.startswith("-"):
            raise PreparationError(f"`{word}` is not a package; options are not passed to the package manager")
    if distribution(guest).name == "alpine" and words:
        guest.run(["apk", "add", "--no-cache", "--no-progress", *words])
    elif words:
        _Apt(guest).install(words)
        _clean(guest)
    state = guest.state
    state.requested = sorted({*state.requested, *map(_name, packages)})
    state.build_dependencies = sorted({*state.build_dependencies, *map(_name, for_build)} - set(state.requested))


def finish_packages(guest: BuildRoot, beside: Path) -> None:
    """Remove build dependencies, package lists, logs and caches, and record the installed packages."""
    state = guest.state
    if state.distribution is None:
        return
    if state.distribution.name == "alpine":
        if state.build_dependencies:
            guest.run(["apk", "del", "--no-progress", *state.build_dependencies])
    else:
        if state.build_dependencies:
            _Apt(guest).remove(state.build_dependencies)
        database = guest.place("/var/lib/dpkg", directory=True)
        listed = subprocess.run(
            ["dpkg-query", f"--admindir={database}", "--list"],
            capture_output=True, env={"LANG": "C.UTF-8", "COLUMNS": "200", "PATH": "/usr/bin:/bin"}, check=False,
        )  # fmt: skip
        (beside / "debian-packages.txt").write_bytes(listed.stdout)
        for old in database.glob("*-old"):
            old.unlink()
    state.build_dependencies = []
    _clean(guest)
    for path in (LISTS, ARCHIVES):
        guest.empty_directory(path)


def prepare_apt(guest: BuildRoot) -> None:
    """Configure apt and dpkg for image builds, including the project's own calls of apt-get."""
    guest.write("/usr/sbin/policy-rc.d", POLICY, mode=0o755)
    guest.write("/etc/dpkg/dpkg.cfg.d/vagga", b"force-unsafe-io\n")
    guest.write("/etc/apt/apt.conf.d/90vagga", APT_CONFIGURATION)


def host_apt_options() -> list[str]:
    """Return the host apt's network options: proxies, retries, CA bundle and date checks."""
    program = shutil.which("apt-config")
    if program is None:
        return []
    text = subprocess.run([program, "dump"], capture_output=True, timeout=HOST_TIMEOUT_S, check=False).stdout.decode()
    wanted = r'(Acquire::(?:https?::Proxy|Check-Date|Check-Valid-Until|Retries|https::CaInfo) ".*";)'
    return re.findall(f"^{wanted}$", text, re.MULTILINE)


class _Apt:
    """apt-get in one step."""

    def __init__(self, guest: BuildRoot) -> None:
        self._guest = guest
        self._archives = guest.cache("apt/archives")
        apply_ubuntu_mirror(guest)
        sources = hashlib.sha256("".join(source_files(guest).values()).encode())
        self._lists = guest.cache("apt") / f"lists-{sources.hexdigest()[:16]}"
        self._own = guest.own_directory(self._archives.parent)
        self._lend()

    def install(self, packages: Sequence[str]) -> None:
        words = ["install", "--yes", *packages]
        stamp = self._own / "lists" / UPDATED
        if stamp.exists() and time.time() - stamp.stat().st_mtime < LISTS_FRESH_S:
            with contextlib.suppress(StepFailed):  # the cached lists may be outdated
                self._run(words)
                return
        try:
            self._run(["update"])
        except StepFailed as error:
            text = f"{error}; to use another mirror, set `debian-mirror` or `ubuntu-mirror`"
            raise StepFailed(text) from error
        stamp.touch()
        self._run(words)

    def remove(self, packages: Sequence[str]) -> None:
        self._guest.run(["apt-mark", "auto", *packages])
        # without these apt keeps a compiler because it suggests dpkg-dev itself
        unimportant = [f"-oAPT::AutoRemove::{kind}Important=false" for kind in ("Recommends", "Suggests")]
        self._run(["autoremove", "--yes", "--purge", *unimportant])

    def _run(self, words: Sequence[str]) -> None:
        self._guest.run(["apt-get", *words], environ={"APT_CONFIG": HOST_OPTIONS})

    def _lend(self) -> None:
        """Mount private directories with hard links to the cached lists and packages."""
        for shared, name, path in ((self._lists, "lists", LISTS), (self._archives, "archives", ARCHIVES)):
            own = self._own / name
            (own / "partial").mkdir(parents=True)
            with locked(shared.with_name(f".{shared.name}.lock"), shared=True), contextlib.suppress(FileNotFoundError):
                for entry in os.scandir(shared):
                    if entry.is_file(follow_symlinks=False) and entry.name != "lock":
                        os.link(entry.path, own / entry.name)
            self._guest.lend(own, path, writable=True)
        options = [
            *host_apt_options(),
            'Binary::apt-get::APT::Keep-Downloaded-Packages "true";',
            'Acquire::PDiffs "false";',
        ]
        (self._own / "apt.conf").write_text("\n".join([*options, ""]))
        self._guest.lend(self._own / "apt.conf", HOST_OPTIONS)
        self._guest.at_success.append(self._update_cache)

    def _update_cache(self) -> None:
        """Add new packages to the cache one by one, and replace the lists as a whole to keep them consistent."""
        for package in (self._own / "archives").glob("*.deb"):
            with contextlib.suppress(FileExistsError):
                os.link(package, self._archives / package.name)
        lists = self._own / "lists"
        if (lists / UPDATED).exists():
            with locked(self._lists.with_name(f".{self._lists.name}.lock")):
                old = self._own / "old"
                with contextlib.suppress(FileNotFoundError):
                    os.rename(self._lists, old)
                os.rename(lists, self._lists)
                remove_tree(old)


def _clean(guest: BuildRoot) -> None:
    """Remove logs and caches, which would make builds irreproducible."""
    for path in CLEANED:
        guest.remove(path)


def _found_distribution(guest: BuildRoot) -> Distribution:
    values: dict[str, str] = {}
    with contextlib.suppress(OSError):
        text = rooted_paths.read_inside(guest.root, "/etc/os-release", 1 << 16).decode(errors="replace")
        values = {key: value.strip("\"'") for key, _, value in (line.partition("=") for line in text.splitlines())}
    name = values.get("ID", "")
    if name not in (*MIRRORS, "alpine"):
        raise PreparationError("this step needs a distribution; put one such as `!Debian bookworm` before it")
    release = values.get("VERSION_CODENAME", "")
    if name == "alpine":
        release = "v" + ".".join(values.get("VERSION_ID", "").split(".")[:2])
    return Distribution(name=name, release=release)


def _name(package: str) -> str:
    """`bc=1.07-3`, `bc/stable`, `bc>1` -> `bc`."""
    return re.split("[=/<>~@]", package)[0]
