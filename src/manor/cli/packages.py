"""The Debian package on its way to a machine, with what it depends on where the machine reaches no package source."""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from manor.cli.clusters import Remote, RemoteFailed
from manor.config.errors import ManorError
from manor.delivery.progress import Display

BUILT: Final = Path(__file__).resolve().parents[3] / "dist"
CACHE: Final = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "manor/packages"
FETCH_TIMEOUT_S: Final = 600.0

# $1: the package's size in bytes. A copy that is there already is not sent again.
RECEIVE: Final = "mkdir -p /var/tmp/manor-setup && cat > /var/tmp/manor-setup/$1"
INSTALL: Final = """
export DEBIAN_FRONTEND=noninteractive MANOR_CONFIGURED_LATER=1
cd /var/tmp/manor-setup
apt-get install -y -q --no-install-recommends -o Dpkg::Options::=--force-confold ./*.deb >install.log 2>&1 || {
    tail -n 3 install.log >&2
    exit 1
}
cd / && rm -rf /var/tmp/manor-setup
"""
# Can apt find all that the package depends on? Asked without waiting long for a network that is not there.
REACHES: Final = """
cd /var/tmp/manor-setup
apt-get install -s -q --no-install-recommends ./manor.deb >/dev/null 2>&1 && exit 0
apt-get update -q -o Acquire::Retries=0 -o Acquire::http::Timeout=5 -o Acquire::https::Timeout=5 >/dev/null 2>&1 || true
apt-get install -s -q --no-install-recommends ./manor.deb >/dev/null 2>&1 || { cat /var/lib/dpkg/status; exit 0; }
"""

_one_fetch_at_a_time = threading.Lock()


class NoPackage(ManorError):
    """no package is built; `make deb` builds one, --package names another"""

    exit_status = 2


@dataclass(frozen=True, slots=True)
class Package:
    path: Path
    version: str
    architecture: str
    python: str  # such as 3.11, which one release of Debian has

    def fits(self, architecture: str, python: str) -> bool:
        """python: of the machine; empty where it has none yet, and apt finds out."""
        return self.architecture == architecture and python in ("", self.python)


def find_packages(paths: Sequence[Path] = ()) -> list[Package]:
    """The given ones, or the newest that was built. Machines of several kinds need several."""
    if not paths:
        built = sorted(BUILT.glob("manor_*.deb"), key=lambda found: found.stat().st_mtime)
        if not built:
            raise NoPackage("no package is built; `make deb` builds one, --package names another")
        paths = built[-1:]
    return [_read_package(path) for path in paths]


def _read_package(path: Path) -> Package:
    found = re.fullmatch(r"manor_(.+)_([a-z0-9]+)\.deb", path.name)
    if found is None or not path.is_file():
        raise NoPackage(f"{path}: is no package of manor; `make deb` builds one")
    needs = re.search(r"python3 \(>= ([0-9.]+)\)", _needs_of(path))
    if needs is None:
        raise NoPackage(f"{path}: is broken; `make deb` builds another one")
    return Package(path, found[1], found[2], needs[1])


def _needs_of(path: Path) -> str:
    return subprocess.run(["dpkg-deb", "-f", str(path), "Depends"], capture_output=True, text=True).stdout


def install(remote: Remote, name: str, package: Package, display: Display) -> None:
    """Install or upgrade. Raises RemoteFailed."""
    display.node(name, "copying the package")
    remote.run(RECEIVE, "manor.deb", data=package.path.read_bytes())
    display.node(name, "installing")
    status = remote.run(REACHES)
    if status.strip():
        display.node(name, "reaches no packages; fetching them here")
        for dependency in fetch_dependencies(package.path, status):
            remote.run(RECEIVE, dependency.name, data=dependency.read_bytes())
    remote.run(INSTALL)


def fetch_dependencies(package: Path, status: str) -> list[Path]:
    """Let our own apt find and fetch what a machine with this list of packages lacks."""
    kind = hashlib.blake2b((status + _needs_of(package)).encode(), digest_size=8).hexdigest()
    place = CACHE / kind
    with _one_fetch_at_a_time:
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
            _run([*apt, "-y", "--no-install-recommends", "--download-only", "install", str(package.absolute())])
            (place / "complete").touch()
    return sorted((place / "archives").glob("*.deb"))


def _run(command: list[str]) -> None:
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=FETCH_TIMEOUT_S)
    if done.returncode != 0:
        said = [line for line in (done.stderr + done.stdout).splitlines() if line.startswith("E:")] or ["no message"]
        raise RemoteFailed(f"cannot fetch packages for a machine that reaches none: {said[-1]}")
