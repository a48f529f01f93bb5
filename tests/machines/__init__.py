"""The installed package on QEMU virtual machines with Debian's own kernel and systemd: `make test-machines`.

`debian.py` bootstraps the system, `image.py` installs manor and builds a disk, `qemu.py` runs it. A machine boots once;
every test resumes a private copy of its snapshot, so the tests are practical without KVM.
"""
