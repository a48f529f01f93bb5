"""Build a bootable disk, kernel and initramfs from the Debian base and manor's package."""

import hashlib
import lzma
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

from tests.machines.debian import CACHE, base_archive

HERE = Path(__file__).parent
GUEST_FILES = HERE / "guest"
UNNEEDED_UNITS = ("getty.target", "timers.target", "systemd-binfmt.service", "e2scrub_reap.service")
INIT = """#!/busybox sh
for module in /*.ko; do /busybox insmod "$module"; done
/busybox mount -t devtmpfs devtmpfs /dev
until /busybox mount -t ext4 /dev/vda /root; do /busybox sleep 1; done
exec /busybox switch_root /root /sbin/init
"""


class Variant(NamedTuple):
    """What a machine has besides Debian and manor. The scripts run in its root, before and after manor is installed."""

    name: str = "image"
    packages: tuple[str, ...] = ()
    before: str = ""
    after: str = ""
    disk: str = "2G"


PLAIN = Variant()


def build_image(release, package, variant=PLAIN):
    """Return the directory with `disk`, `kernel` and `initramfs`. Only the newest of each kind is cached."""
    base = base_archive(release, variant.packages)
    digest = hashlib.sha256(f"{base.name}{variant}".encode() + _run("qemu-system-x86_64", "--version"))
    for path in (package, HERE / "image.py", HERE / "qemu.py", *sorted(GUEST_FILES.rglob("*"))):
        if path.is_file():
            digest.update(path.read_bytes())
    image = CACHE / f"{variant.name}-{release}-{digest.hexdigest()[:12]}"
    if (image / "disk").exists():
        return image
    for old in CACHE.glob(f"{variant.name}-{release}-*"):
        shutil.rmtree(old)
    image.mkdir()
    with tempfile.TemporaryDirectory(dir=image) as name:
        root, disk = Path(name, "root"), Path(name, "disk")
        root.mkdir()
        _run("tar", "--numeric-owner", "-xf", base, "-C", root)
        _install(root, package, variant)
        next(root.glob("boot/vmlinuz-*")).rename(image / "kernel")
        (image / "initramfs").write_bytes(_initramfs(root, Path(name, "initramfs")))
        _run("mke2fs", "-q", "-t", "ext4", "-E", "lazy_itable_init=0", "-d", root, disk, variant.disk)
        disk.rename(image / "disk")
    return image


def _install(root, package, variant):
    """Install on the host's CPU, which is far faster than emulation. Only lithos starts at boot."""
    shutil.copy(package, root / "manor.deb")
    shutil.copytree(GUEST_FILES, root, dirs_exist_ok=True)
    script = f"""
        mount -t proc proc /proc
        {variant.before}
        dpkg --force-unsafe-io --install /manor.deb
        rm /manor.deb
        systemctl enable lithos test-shell
        systemctl disable cantal verwalter
        systemctl mask {" ".join(UNNEEDED_UNITS)}
        echo vm > /etc/hostname
        echo 127.0.0.1 localhost vm > /etc/hosts
        systemd-id128 new > /etc/machine-id
        touch /etc/.updated /var/.updated
        cd /var/lib/lithos/containers/app.1
        mkdir bin dev etc proc sys tmp
        touch etc/hosts etc/resolv.conf
        cp /bin/busybox bin/
        for name in sh sleep; do ln -s busybox bin/$name; done
        {variant.after}
    """
    _run("unshare", "--mount", "chroot", root, "sh", "-ec", script)


def _initramfs(root, tree):
    """busybox and the modules of the virtio disk, numbered in load order."""
    for name in ("dev", "root"):
        (tree / name).mkdir(parents=True)
    shutil.copy(root / "bin/busybox", tree)
    (tree / "init").write_text(INIT)
    (tree / "init").chmod(0o755)
    (kernel,) = (root / "lib/modules").iterdir()
    needed = _run("chroot", root, "modprobe", "--show-depends", "-aS", kernel.name, "virtio_pci", "virtio_blk", "ext4")
    for number, path in enumerate(dict.fromkeys(word for word in needed.decode().split() if word.startswith("/"))):
        content = (root / path.lstrip("/")).read_bytes()
        (tree / f"{number:02}.ko").write_bytes(lzma.decompress(content) if path.endswith(".xz") else content)
    return _run("sh", "-c", "find . | ./busybox cpio -o -H newc", cwd=tree)


def _run(*command, cwd=None):
    return subprocess.check_output(command, cwd=cwd)
