"""Stand-ins for six official images, made of Debian's packages, because tests cannot reach an image registry.

They share one tree, which is only unpacked (no maintainer script runs) and cached. What makes each behave like the
official image is its script in `entrypoints/`.
"""

import hashlib
import os
import platform
import shutil
import subprocess
from pathlib import Path

from manor.host.kernel.files import locked_directory, remove_tree, write_whole
from manor.image_delivery.attributes import ATTRIBUTES_FILE
from manor.vagga.steps.packages import host_apt_options

CACHE = Path("/var/cache/manor-tests/stand-ins")
RELEASE = platform.freedesktop_os_release().get("VERSION_CODENAME", "bookworm")
PACKAGES = (
    "base-files", "bash", "busybox", "coreutils", "dash", "findutils", "gosu", "grep", "hostname", "libc-bin", "sed",
    "apache2-bin", "libapache2-mod-php", "mariadb-server", "nginx", "postgresql", "rabbitmq-server", "redis-server",
    "php-mysql", "wordpress", "wordpress-theme-twentytwentythree",
)  # fmt: skip
RECEIVER = 997  # like verwalter on a node, this user owns every delivered file

FILES = {
    "etc/passwd": "root:x:0:0::/root:/bin/sh\nwww-data:x:33:33::/var/www:/bin/sh\napp:x:999:999::/data:/bin/sh\n",
    "etc/group": "root:x:0:\nwww-data:x:33:\napp:x:999:\n",
    ATTRIBUTES_FILE: "755 999:999 run/mysqld\n3777 999:999 run/postgresql\n1777 0:0 tmp\n",
}


def cached_directory(name, build):
    """Return a directory of the cache. If it is missing, `build(path)` creates it, while others who need it wait."""
    directory, workspace = CACHE / name, CACHE / f"{name}.building"
    CACHE.mkdir(mode=0o700, parents=True, exist_ok=True)
    workspace.mkdir(exist_ok=True)
    with locked_directory(workspace):
        if not directory.exists():
            remove_tree(partial := workspace / "partial")
            build(partial)
            partial.rename(directory)
    return directory


def unpacked_packages():
    def unpack(tree):
        options = [f"--aptopt={line}" for line in host_apt_options()]
        words = ["mmdebstrap", "--quiet", "--mode=root", "--variant=extract", f"--include={','.join(PACKAGES)}"]
        subprocess.run([*words, *options, RELEASE, tree], stdin=subprocess.DEVNULL, check=True)
        for unused in ("dev", "usr/share/doc", "usr/share/man", "usr/share/locale"):
            remove_tree(tree / unused)

    return cached_directory(hashlib.sha256(repr((RELEASE, PACKAGES)).encode()).hexdigest()[:12], unpack)


def make_image(image, configs):
    """Create an image as delivery leaves it on a node. It must be on the filesystem of CACHE."""
    subprocess.run(["cp", "-al", unpacked_packages(), image], check=True)
    shutil.copytree(Path(__file__).with_name("entrypoints"), image / "entrypoints")
    for name in ("config", "run/mysqld", "run/postgresql", "var/log/web"):
        (image / name).mkdir(parents=True, exist_ok=True)
    (image / "tmp").chmod(0o755)
    remove_tree(image / "var/run")
    os.symlink("/run", image / "var/run")
    os.symlink("/dev/stdout", image / "var/log/web/access.log")
    os.symlink("/dev/stderr", image / "var/log/web/error.log")
    for name, text in {**FILES, **configs, "version": image.name}.items():
        write_whole(image / name, text.encode())
    subprocess.run(["chown", "-hR", f"{RECEIVER}:{RECEIVER}", image], check=True)
