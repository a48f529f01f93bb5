"""Install the Debian package on a node, uploading its dependencies too if the node has no package mirror."""

from __future__ import annotations

import fcntl
import hashlib
import re
import shutil
import subprocess
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.config.findings import warn
from manor.config.program_errors import last_errors
from manor.deploy.packaging.archive import read_control
from manor.deploy.packaging.deb import build_package, package_path
from manor.deploy.packaging.sources import cache_directory, package_version
from manor.deploy.packaging.targets import Target, local_target
from manor.deploy.packaging.versions import is_older
from manor.deploy.provision.remote import Remote, RemoteFailed
from manor.host.shell import shell_script
from manor.image_delivery import build_protocol
from manor.image_delivery.progress import Display

CACHE: Final = cache_directory() / "packages"
FETCH_TIMEOUT_S: Final = 600.0
INSTALL_TIMEOUT_S: Final = 1800.0

WAIT_FOR_EARLIER: Final = shell_script("apt_wait")
RECEIVE: Final = shell_script("apt_receive")
CLEAR: Final = "rm -rf /var/cache/manor-setup\n"
INSTALL: Final = shell_script("apt_install")
REPAIR: Final = shell_script("apt_repair")
REACHES: Final = shell_script("apt_reaches")
INGRESS_PACKAGES: Final = ("nginx", "libnginx-mod-stream")
CEPH_CLIENT_PACKAGES: Final = ("ceph-common", "e2fsprogs")
CEPH_DAEMON_PACKAGES: Final = ("ceph-mon", "ceph-osd")
PREPARE_INGRESS: Final = shell_script("apt_prepare_ingress")
RELEASE_NGINX: Final = shell_script("apt_release_nginx")
PREPARE_RESTIC: Final = shell_script("apt_prepare_restic")
PREPARE_MISSING: Final = shell_script("apt_prepare_missing")


class NoPackage(ManorError):
    """A file given with --package is not a package of manor."""

    exit_status = 2


@dataclass(frozen=True, slots=True)
class Package:
    path: Path
    version: str
    architecture: str
    python: str  # such as 3.11

    def fits(self, architecture: str, python: str) -> bool:
        """Check against a machine's architecture and Python version (empty if unknown)."""
        return self.architecture == architecture and python in ("", self.python)


def find_packages(paths: Sequence[Path] = ()) -> list[Package]:
    """Read the given package files; without any, build the package for machines like this one."""
    return [_read_package(path) for path in paths or [build_package()]]


def plan_packages(targets: Iterable[Target]) -> list[Package]:
    """Describe the packages that `ensure_built` would build."""
    version = package_version()
    return [Package(package_path(target, version), version, *target) for target in sorted(set(targets))]


def ensure_built(package: Package, display: Display) -> None:
    if not package.path.exists():
        display.say(f"building the package for Python {package.python} on {package.architecture}")
        build_package(Target(package.architecture, package.python), package.version)


def is_downgrade(installed: str, version: str) -> bool:
    """Compare Debian versions without their content digest: builds of one commit have no order."""
    old, new = (re.sub(r"(\+git\d+)\.[0-9a-f]{8}$", r"\1", text) for text in (installed, version))
    return is_older(new, old)


def _read_package(path: Path) -> Package:
    found = re.fullmatch(r"manor_(.+)_([a-z0-9]+)\.deb", path.name)
    if found is None or not path.is_file():
        raise NoPackage(f"{path}: not a file named manor_VERSION_ARCHITECTURE.deb; `manor package` builds one")
    needs = re.search(r"python3 \(>= ([0-9.]+)\)", _depends(path))
    if needs is None:
        raise NoPackage(f"{path}: damaged package; `manor package` builds a new one")
    return Package(path, found[1], found[2], needs[1])


def _depends(path: Path) -> str:
    found = re.search(r"(?m)^Depends: (.*)", read_control(path))
    return found[1] if found else ""


def _can_download_for(package: Package) -> bool:
    """Return whether this computer's apt has the packages of the system that `package` is for."""
    return shutil.which("apt-get") is not None and package.fits(*local_target())


def install(remote: Remote, name: str, package: Package, display: Display) -> None:
    """Install or upgrade. Raises RemoteFailed."""
    display.node(name, "copying the package")
    _run_step(remote, CLEAR + RECEIVE, "manor.deb", data=package.path.read_bytes())
    display.node(name, "installing")
    status = _run_step(remote, REPAIR + REACHES)
    if status.strip():
        if not _can_download_for(package):
            raise RemoteFailed(
                f"{name}: apt cannot find manor's dependencies, and this machine's packages are for another system; "
                f"give the node a package mirror, or install {_depends(package.path).strip()}"
            )
        display.node(name, "has no package mirror; downloading dependencies here")
        for dependency in fetch_dependencies(package.path, status):
            _run_step(remote, RECEIVE, dependency.name, data=dependency.read_bytes())
    _run_step(remote, INSTALL)


def install_ingress(remote: Remote, package: Package, display: Display) -> bool:
    """Install nginx if it is missing, and return whether it was. A node is usable without, so failure is a warning."""
    if not (missing := _run_step(remote, PREPARE_INGRESS, *INGRESS_PACKAGES).split()):
        return False
    display.node(remote.login, "installing nginx")
    try:
        _install_by_name(remote, missing, can_download=_can_download_for(package))
    except RemoteFailed as error:
        warn(f"{error}; published ports and domains need {' and '.join(missing)}", say=display.say)
        return False
    return True


def release_nginx(remote: Remote) -> None:
    """Let the administrator start the distribution's nginx service, on a node whose ingress leaves port 80."""
    _run_step(remote, RELEASE_NGINX)


def install_restic(remote: Remote, display: Display) -> bool:
    """Install restic and ssh, and return whether either was missing. Raises RemoteFailed."""
    missing = _run_step(remote, PREPARE_RESTIC).split()
    if not missing:
        return False
    display.node(remote.login, f"installing {', '.join(missing)}")
    architecture = remote.run("dpkg --print-architecture").strip()
    _install_by_name(remote, missing, can_download=_can_download_to(architecture))
    return True


def install_ceph(remote: Remote, display: Display, *, with_daemons: bool) -> None:
    """Install the Ceph packages that a node lacks. Raises RemoteFailed."""
    wanted = (*CEPH_CLIENT_PACKAGES, *(CEPH_DAEMON_PACKAGES if with_daemons else ()))
    if missing := _run_step(remote, PREPARE_MISSING, *wanted).split():
        display.node(remote.login, "installing Ceph")
        _install_by_name(
            remote, missing, can_download=_can_download_to(remote.run("dpkg --print-architecture").strip())
        )


def _can_download_to(architecture: str) -> bool:
    return shutil.which("apt-get") is not None and architecture == local_target().architecture


def install_build_tools(remote: Remote, package: Package, display: Display) -> bool:
    """Install what builds on a node need, and return whether anything was missing. Raises RemoteFailed."""
    if missing := _run_step(remote, PREPARE_MISSING, *build_protocol.PACKAGES.values()).split():
        display.node(remote.login, f"installing {', '.join(missing)}")
        _install_by_name(remote, missing, can_download=_can_download_for(package))
    return bool(missing)


def _install_by_name(remote: Remote, names: Sequence[str], *, can_download: bool) -> None:
    """Install from the node's mirror, or else upload the packages if this computer can download them."""
    if (status := _run_step(remote, REACHES, *names)) and can_download:
        for file in download_packages(names, status):
            _run_step(remote, RECEIVE, file.name, data=file.read_bytes())
        names = ()
    _run_step(remote, INSTALL, *names)


def _run_step(remote: Remote, script: str, *arguments: str, data: bytes = b"") -> str:
    return remote.run(WAIT_FOR_EARLIER + script, *arguments, data=data, timeout_s=INSTALL_TIMEOUT_S)


def fetch_dependencies(package: Path, status: str) -> list[Path]:
    """Download, with the local apt, the dependencies that a machine with this dpkg status file lacks."""
    return _download([str(package.absolute())], status, _depends(package))


def download_packages(names: Sequence[str], status: str) -> list[Path]:
    """Download these packages, and those of their dependencies that a machine with this dpkg status file lacks."""
    return _download(names, status, " ".join(names))


def _download(wanted: Sequence[str], status: str, cache_key: str) -> list[Path]:
    others = re.sub(r"(?m)^Package: manor\n(.+\n)*", "", status)  # manor's own version does not matter
    kind = hashlib.blake2b((others + cache_key).encode(), digest_size=8).hexdigest()
    place = CACHE / kind
    place.mkdir(parents=True, exist_ok=True)
    with open(place / "fetch.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (place / "complete").exists():
            for directory in ("lists/partial", "archives/partial"):
                (place / directory).mkdir(parents=True, exist_ok=True)
            (place / "status").write_text(status)
            options = {
                "Dir::State::status": place / "status",
                "Dir::State::lists": place / "lists",
                "Dir::State::extended_states": place / "extended",
                "Dir::Cache::archives": place / "archives",
                "Dir::Cache::pkgcache": "",
                "Dir::Cache::srcpkgcache": "",
            }
            apt = ["apt-get", "-q", *(f"-o{name}={value}" for name, value in options.items())]
            _run([*apt, "update"])
            _run([*apt, "-y", "--no-install-recommends", "--download-only", "install", *wanted])
            (place / "complete").touch()
    return sorted((place / "archives").glob("*.deb"))


def _run(command: list[str]) -> None:
    failed = "cannot download dependencies for a node without a package mirror"
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=FETCH_TIMEOUT_S
        )
    except subprocess.TimeoutExpired as error:
        raise RemoteFailed(f"{failed}: apt-get timed out after {FETCH_TIMEOUT_S:.0f} s") from error
    if done.returncode != 0:
        errors = re.findall(r"(?m)^(?:E|Error): .*", done.stderr) or [last_errors(done.stderr) or "no message"]
        raise RemoteFailed(f"{failed}: {errors[0]}")  # the last one only sums up
