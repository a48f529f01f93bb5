"""Bootstrap a minimal Debian server, with its own kernel and systemd, as a cached tar archive."""

import hashlib
import os
import re
import subprocess
from pathlib import Path

CACHE = Path(os.environ.get("MANOR_MACHINES_CACHE", "/var/cache/manor-machines"))
SUITES = {"12": "bookworm", "13": "trixie"}
PYTHONS = {"12": "3.11", "13": "3.13"}
SYSTEM = "linux-image-cloud-amd64 systemd-sysv udev dbus kmod busybox-static iproute2 ca-certificates"
CONTROL = Path(__file__).parents[2] / "packaging/control/control"


def base_archive(release, more_packages=()):
    """The root filesystem of Debian `release`, without manor."""
    depends = re.search(r"^Depends: (.*)", CONTROL.read_text(), re.MULTILINE)[1]
    packages = ",".join(sorted({*SYSTEM.split(), *more_packages, *(entry.split()[0] for entry in depends.split(","))}))
    archive = CACHE / f"debian-{release}-{hashlib.sha256(packages.encode()).hexdigest()[:12]}.tar"
    if not archive.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        partial = archive.with_suffix(".partial.tar")
        excluded = [f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in ("doc", "man", "locale")]
        command = ["mmdebstrap", "--quiet", "--variant=apt", f"--include={packages}", "--dpkgopt=force-unsafe-io"]
        # Debian's initramfs is slow to build and to boot under emulation; image.py builds a small one.
        subprocess.run([*command, *excluded, SUITES[release], partial], check=True, env={**os.environ, "INITRD": "No"})
        partial.rename(archive)
    return archive
