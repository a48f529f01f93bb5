"""Base systems (`!Debian`, `!Ubuntu`, `!Alpine`) and reuse of other containers (`!Container`, `!Build`)."""

from __future__ import annotations

import os
import platform
import re
import shlex
import stat
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Final

from manor.config.units import Length, Pattern
from manor.host.kernel import rooted_paths
from manor.host.kernel.files import write_whole
from manor.vagga.errors import PreparationError
from manor.vagga.image_store.build_state import Distribution
from manor.vagga.image_store.layers import copy_one, walk_files
from manor.vagga.image_store.store import locked, refuse_link
from manor.vagga.inputs import archives
from manor.vagga.inputs.downloads import Fetcher
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.inputs.file_selection import parse_rules
from manor.vagga.inputs.path_rules import InsidePath, normal
from manor.vagga.redaction import redact_urls
from manor.vagga.settings import mirror_problem
from manor.vagga.steps.apt_sources import apply_ubuntu_mirror
from manor.vagga.steps.packages import host_apt_options, prepare_apt
from manor.vagga.steps.step import CacheInputs, Problems, Step

if TYPE_CHECKING:
    from manor.vagga.steps.build_root import BuildRoot

DEBIAN_KEYRING: Final = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
DEBIAN_NAMES: Final = {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "armhf", "i686": "i386"}
ROLLING: Final = ("sid", "unstable", "experimental")  # suites without updates and security
UBUNTU_BASES: Final = "https://cdimage.ubuntu.com/ubuntu-base/releases"
ALPINE: Final = "https://dl-cdn.alpinelinux.org/alpine"

Word = Annotated[str, Pattern("[a-z0-9][a-z0-9.+-]*", "use lower-case letters and digits, such as `bookworm`")]


class Debian(Step, frozen=True, kw_only=True):
    """A minimal Debian with updates, bootstrapped once by mmdebstrap and cached."""

    content: ClassVar[str] = "codename"
    content_or_mapping: ClassVar[bool] = True
    remote: ClassVar[bool] = True

    codename: Word
    components: Annotated[tuple[Word, ...], Length(1)] = ("main",)
    mirror: str | None = None

    def __problems__(self) -> Problems:
        if self.mirror is not None and (problem := mirror_problem(self.mirror)):
            yield ("mirror",), problem

    def build(self, guest: BuildRoot) -> None:
        refuse_second_distribution(guest, "debian")
        settings = guest.settings
        mirror = self.mirror or settings.debian_mirror
        name = f"debian-{self.codename}-{'-'.join(self.components)}-{platform.machine()}"
        if mirror or settings.debian_security_mirror:
            name += (
                "-"
                + re.sub("[^a-z0-9]+", "-", redact_urls(f"{mirror} {settings.debian_security_mirror}").lower())[:100]
            )
        tarball = guest.cache("bases") / f"{name}.tar"
        epoch = tarball.with_suffix(".epoch")
        for path in (tarball, epoch):
            refuse_link(path)
        with locked(tarball.with_suffix(".lock")) as lock:  # its mtime records the last bootstrap
            if not (tarball.exists() and epoch.exists()) or os.fstat(lock).st_mtime < guest.refresh_before:
                self._bootstrap(guest, tarball, mirror)
                os.utime(lock)
            for path in (tarball, epoch):
                os.utime(path)
        guest.run_on_host(
            ["tar", "--extract", "--file", str(tarball), "--directory", str(guest.root), "--numeric-owner",
             "--same-owner", "--preserve-permissions", "--xattrs", "--xattrs-include=*",
             *(f"--exclude=./{place}" for place in ("dev", "proc", "run", "sys", "tmp", "work"))]
        )  # fmt: skip
        guest.state.distribution = Distribution(name="debian", release=self.codename)
        guest.state.epoch = int(epoch.read_text())
        prepare_apt(guest)

    def _bootstrap(self, guest: BuildRoot, tarball: Path, mirror: str | None) -> None:
        from email.utils import parsedate_to_datetime

        for path, package in (("/usr/bin/mmdebstrap", "mmdebstrap"), (DEBIAN_KEYRING, "debian-archive-keyring")):
            if not os.path.exists(path):
                raise PreparationError(f"{path} is missing; install the package `{package}`")
        work = guest.own_directory(tarball.parent)
        release = f'"$1"/var/lib/apt/lists/*_dists_{self.codename}_*Release'
        guest.run_on_host(
            ["mmdebstrap", "--mode=root", "--format=tar", "--variant=minbase",
             f"--components={','.join(self.components)}", f"--keyring={DEBIAN_KEYRING}",
             "--skip=output/dev,chroot/mount/sys", "--dpkgopt=force-unsafe-io",
             *(f"--aptopt={line}" for line in host_apt_options()),
             f"--customize-hook=cat {release} | grep -m1 '^Date:' > {shlex.quote(f'{work}/date')}",
             self.codename, str(work / "base.tar"), *self._sources(guest, mirror)],
            environ={"TMPDIR": str(work)},
        )  # fmt: skip
        date = (work / "date").read_text().partition(":")[2].strip()
        write_whole(tarball.with_suffix(".epoch"), str(int(parsedate_to_datetime(date).timestamp())).encode())
        os.replace(work / "base.tar", tarball)

    def _sources(self, guest: BuildRoot, mirror: str | None) -> list[str]:
        """Return the lines of sources.list. Without any, mmdebstrap uses the official mirrors."""
        if mirror is None:
            return []
        components = " ".join(self.components)
        lines = [f"deb {mirror} {self.codename} {components}"]
        security = guest.settings.debian_security_mirror
        if self.codename not in ROLLING and self.mirror is None:
            lines.append(f"deb {mirror} {self.codename}-updates {components}")
            if security:
                lines.append(f"deb {security} {self.codename}-security {components}")
        return lines


class Ubuntu(Step, frozen=True):
    """The latest Ubuntu base tarball of a release, verified by its published checksum."""

    content: ClassVar[str] = "codename"
    remote: ClassVar[bool] = True

    codename: Word

    def fetch(self, fetcher: Fetcher) -> Any:
        place = f"{(fetcher.settings.ubuntu_base_mirror or UBUNTU_BASES).rstrip('/')}/{self.codename}/release"
        machine = DEBIAN_NAMES.get(platform.machine(), platform.machine())
        found = re.findall(
            rf"^([0-9a-f]{{64}}) [ *](ubuntu-base-([0-9.]+)-base-{machine}\.tar\.gz)$",
            fetcher.text(f"{place}/SHA256SUMS"),
            re.MULTILINE,
        )
        if not found:
            raise PreparationError(f"{place}/SHA256SUMS names no base for {machine}; check the codename")
        digest, file, release = max(found, key=lambda line: [int(part) for part in line[2].split(".")])
        return [str(fetcher.file(f"{place}/{file}", digest)), release]

    def build(self, guest: BuildRoot) -> None:
        refuse_second_distribution(guest, "ubuntu")
        file, _ = guest.fetch()
        guest.state.epoch = archives.unpack(Path(file), guest.root, keep_owners=True)
        guest.state.distribution = Distribution(name="ubuntu", release=self.codename)
        prepare_apt(guest)
        apply_ubuntu_mirror(guest)


class Alpine(Step, frozen=True):
    """Alpine's mini root file system, verified by its published checksum."""

    content: ClassVar[str] = "version"
    remote: ClassVar[bool] = True

    version: Annotated[str, Pattern(r"v[0-9]+\.[0-9]+", "write a version such as `v3.19`")]

    def fetch(self, fetcher: Fetcher) -> Any:
        from manor.config.loader import load_data

        mirror = (fetcher.settings.alpine_mirror or ALPINE).rstrip("/")
        place = f"{mirror}/{self.version}/releases/{platform.machine()}"
        releases = load_data(fetcher.text(f"{place}/latest-releases.yaml").encode(), "latest-releases.yaml")
        for release in releases if isinstance(releases, list) else []:
            if isinstance(release, dict) and release.get("flavor") == "alpine-minirootfs":
                return str(fetcher.file(f"{place}/{release['file']}", str(release["sha256"])))
        raise PreparationError(f"{place}/latest-releases.yaml names no `alpine-minirootfs`; check version and mirror")

    def build(self, guest: BuildRoot) -> None:
        refuse_second_distribution(guest, "alpine")
        guest.state.epoch = archives.unpack(Path(guest.fetch()), guest.root, keep_owners=True)
        guest.state.distribution = Distribution(name="alpine", release=self.version)
        mirror = (guest.settings.alpine_mirror or ALPINE).rstrip("/")
        repositories = "".join(f"{mirror}/{self.version}/{part}\n" for part in ("main", "community"))
        guest.write("/etc/apk/repositories", repositories.encode())


class Container(Step, frozen=True):
    """Continue from another container's image and build state. The builder shares its layers."""

    content: ClassVar[str] = "container"
    layer: ClassVar[bool] = False
    may_write_project: ClassVar[bool] = False

    container: str

    def counts(self, files: ProjectFiles) -> CacheInputs:
        return {}

    def build(self, guest: BuildRoot) -> None:
        return None

    @property
    def needs_container(self) -> str:
        return self.container


class Build(Step, frozen=True, kw_only=True):
    """Copy files from another container's image, with their owners and modes."""

    container: str
    source: InsidePath = "/"
    path: InsidePath
    rules: tuple[str, ...] = ()

    def __problems__(self) -> Problems:
        try:
            parse_rules(self.rules, with_defaults=False)
        except ValueError as error:
            yield ("rules",), str(error)

    def counts(self, files: ProjectFiles) -> CacheInputs:
        return {"source": normal(self.source), "path": normal(self.path), "rules": self.rules}

    @property
    def needs_container(self) -> str:
        return self.container

    def build(self, guest: BuildRoot) -> None:
        image = guest.image_of(self.container)
        try:
            source = _place_in(image, self.source)
        except OSError:
            raise PreparationError(f"`{self.source}` is not in the image of `{self.container}`") from None
        if not stat.S_ISDIR(source.lstat().st_mode):
            copy_one(str(source), str(guest.place(self.path, directory=False)), source.lstat())
            return
        chosen = parse_rules(self.rules, with_defaults=False)
        selected = {
            path for path, status in walk_files(source) if chosen.takes(path, is_directory=stat.S_ISDIR(status.st_mode))
        }
        wanted = selected | {path[:at] for path in selected for at in range(len(path)) if path[at] == "/"}
        entries = (entry for entry in walk_files(source) if not self.rules or entry[0] in wanted)
        guest.merge(source, self.path, entries, _copy)


def _copy(source: Path, target: Path, status: os.stat_result) -> None:
    if stat.S_ISDIR(status.st_mode):
        os.chown(target, status.st_uid, status.st_gid)
        target.chmod(stat.S_IMODE(status.st_mode))
    else:
        copy_one(str(source), str(target), status)


def _place_in(image: Path, path: str) -> Path:
    """Resolve a path inside another image, without following its last component."""
    if normal(path) == "/":
        return image
    with rooted_paths.open_parent_inside(image, path) as (parent, name):
        place = Path(os.readlink(f"/proc/self/fd/{parent}")) / name
    place.lstat()
    return place


def refuse_second_distribution(guest: BuildRoot, name: str) -> None:
    there = guest.state.distribution
    if there is not None:
        raise PreparationError(f"the base is already {there.name} {there.release}; a container has one distribution")
