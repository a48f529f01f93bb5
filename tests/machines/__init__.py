"""The installed package on QEMU virtual machines with Debian's own kernel and systemd: `make test-machines`.

`debian.py` bootstraps the system, `image.py` installs manor and builds a disk, `qemu.py` runs it. A machine boots once;
every test resumes a private copy of its snapshot, so the tests are practical without KVM.

    make test-machines-quick                      five checks on Debian 12
    make test-machines DEBIAN=13 ARGS="-k reboot"

Run them all after changing systemd units, AppArmor profiles, cgroups or container mounts. They need root on an amd64
Debian host. They also check that systemd leaves alone the cgroups in `lithos.slice`, which it does not promise.

`MANOR_MACHINES_CACHE` replaces /var/cache/manor-machines, and `MANOR_MACHINES_PACKAGE=FILE.deb` tests another build.
Without KVM, `test_small_server.py` needs an idle CPU for about half an hour. Only it and the storage clients have a
network. A power loss discards the guest's page cache, but does not reorder writes as a drive's cache can.
"""
