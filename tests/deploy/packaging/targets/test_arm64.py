"""The cross-built arm64 package on Debian 13's own kernel under QEMU. `arm64_init.sh` has the checks."""

import subprocess
from pathlib import Path

import pytest

from manor.deploy.packaging.deb import build_package
from manor.deploy.packaging.targets import Target

# The system is only unpacked and boots as an initramfs, so that no arm64 program has to run on the host.
# With -icount the guest's clock follows its instructions, so a busy host causes no timeouts.
BOOT = r"""
mmdebstrap --quiet --variant=extract --architectures=arm64 \
    --include=base-files,busybox-static,python3,bubblewrap,libseccomp2,libstdc++6,apparmor,linux-image-cloud-arm64 \
    trixie root
dpkg-deb --fsys-tarfile "$1" | tar -x --keep-directory-symlink -C root
cp -L root/boot/vmlinuz-* kernel
xz -dc root/usr/lib/modules/*/kernel/fs/overlayfs/overlay.ko.xz > root/overlay.ko
rm -r root/boot root/usr/lib/modules root/usr/share/doc root/usr/share/locale
python3.13 -m compileall -qq root/usr/lib/python3.13 root/usr/lib/manor || true # optional; much faster than emulated
install "$2" root/init
(cd root && find . | cpio --quiet -o -H newc) > initramfs
rm -r root
timeout 3000 qemu-system-aarch64 -machine virt -cpu cortex-a72 -m 2G -nodefaults -no-reboot -display none \
    -icount shift=0,sleep=off \
    -serial file:console -kernel kernel -initrd initramfs -append 'quiet panic=-1 mitigations=off cryptomgr.notests'
rm initramfs
"""


@pytest.mark.system
@pytest.mark.timeout(3600)
def test_all_four_tools_and_the_apparmor_profile_work(tmp_path):
    package, init = build_package(Target("arm64", "3.13")), Path(__file__).with_name("arm64_init.sh")
    subprocess.run(["sh", "-ec", BOOT, "sh", package, init], cwd=tmp_path, check=True)
    console = (tmp_path / "console").read_text(errors="replace")
    print(console)
    passed = [line.removeprefix("PASS ") for line in console.splitlines() if line.startswith("PASS ")]
    assert passed == ["lithos", "cantal", "verwalter", "vagga_is_restricted", "vagga_with_profile"]
