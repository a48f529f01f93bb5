"""A real Debian image with cron, rsyslog, Postfix, sudo and supervisord, installed by their own maintainer scripts."""

import hashlib
import subprocess

from manor.cli.demo.base_image import LEFT_OUT
from manor.host.kernel.files import locked_directory
from manor.vagga.steps.packages import host_apt_options
from tests.lithos.stand_ins.images import CACHE, RELEASE

PACKAGES = ("cron", "iputils-ping", "libcap2-bin", "postfix", "rsyslog", "sudo", "supervisor")
OPTIONS = (
    "--quiet",
    "--mode=root",
    "--variant=essential",
    "--format=tar",
    f"--include={','.join(PACKAGES)}",
    "--dpkgopt=force-unsafe-io",
    *(f"--dpkgopt=path-exclude={pattern}" for pattern in LEFT_OUT),
    # Postfix would otherwise take its settings from this machine's host name.
    "--essential-hook=mkdir -p $1/etc/postfix && echo 'myhostname = mail.test' > $1/etc/postfix/main.cf",
    "--customize-hook=chroot $1 useradd --create-home --uid 1000 app",
    "--customize-hook=chroot $1 setcap cap_net_raw=ep /bin/ping",  # Debian 13 no longer does
)


def debian_archive():
    """Return the cached tar of the root file system."""
    cache = CACHE.with_name("debian-image")
    archive = cache / f"{hashlib.sha256(repr((RELEASE, OPTIONS)).encode()).hexdigest()[:12]}.tar"
    cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    with locked_directory(cache):
        if not archive.exists():
            partial = cache / "partial"
            apt = [f"--aptopt={line}" for line in host_apt_options()]
            subprocess.run(["mmdebstrap", *OPTIONS, *apt, RELEASE, partial], stdin=subprocess.DEVNULL, check=True)
            partial.rename(archive)
    return archive
