"""list.py [FILE]: describe all that this process sees of its container, as one line of JSON."""

import json
import os
import stat
import subprocess
import sys
from pathlib import Path

NOT_ENTERED = ("/proc", "/sys", "/run")
STATUS = ("Umask", "Uid", "Gid", "CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb", "NoNewPrivs", "Seccomp")
MKNOD = 1 << 27
PRIVILEGED = {
    "sudo": "sudo -n id -u",
    "setgid": "/built/setgid -g",
    "capability": "/built/capable /built/private",
    "ping": "ping -c1 127.0.0.1 > /dev/null && echo works",
}
# A kernel may lack any of them.
MASKED = """/proc/acpi /proc/asound /proc/bus /proc/fs /proc/irq /proc/kcore /proc/keys /proc/latency_stats /proc/scsi
/proc/sched_debug /proc/sys /proc/sysrq-trigger /proc/timer_list /sys/firmware /sys/devices/virtual/powercap"""


def describe(path):
    status = os.lstat(path)
    names = sorted(set(os.listxattr(path, follow_symlinks=False)) - {"security.selinux"})
    return {
        "mode": stat.filemode(status.st_mode),
        "owner": f"{status.st_uid}:{status.st_gid}",
        "time": int(status.st_mtime),
        "links": None if stat.S_ISDIR(status.st_mode) else status.st_nlink,  # each filesystem counts its own way
        "inode": f"{status.st_dev}:{status.st_ino}",
        "target": os.readlink(path) if stat.S_ISLNK(status.st_mode) else status.st_rdev or None,
        "xattrs": {name: os.getxattr(path, name, follow_symlinks=False).hex() for name in names},
    }


def walk(path):
    yield path
    if path in NOT_ENTERED or os.path.islink(path) or not os.path.isdir(path):
        return
    if os.access(path, os.R_OK | os.X_OK):
        for name in ["ptmx"] if path == "/dev/pts" else os.listdir(path):
            yield from walk(os.path.join(path, name))


def mounts():
    """What is mounted below /proc and /sys depends on the kernel, so that is only summed up."""
    table = list(map(str.split, Path("/proc/self/mountinfo").read_text().splitlines()))
    flags = {words[4]: words[5].split(",") for words in table}
    facts = {
        "mount:unmasked": [path for path in MASKED.split() if os.path.exists(path) and path not in flags],
        "mount:cgroups": sorted({flags[words[4]][0] for words in table if words[-3].startswith("cgroup")}),
    }
    for path, (access, *others) in flags.items():
        if not path.startswith(("/proc/", "/sys/")):
            facts[f"mount:{path}"] = access
            facts |= {f"{flag}:{path}": True for flag in others if flag in ("nosuid", "nodev", "noexec")}
    return facts


def process():
    lines = (line.partition(":") for line in Path("/proc/self/status").read_text().splitlines())
    facts = {name: " ".join(value.split()) for name, _, value in lines if name in STATUS}
    for name in [name for name in facts if name.startswith("Cap")]:  # apart, so that it hides no other difference
        mask = int(facts[name], 16)
        facts |= {name: f"{mask & ~MKNOD:x}", f"{name}-MKNOD": bool(mask & MKNOD)}
    facts["groups"] = sorted({os.getgid(), *os.getgroups()})
    facts["terminals"] = [fd for fd in range(3) if os.isatty(fd)]
    facts["reopens-stdout"] = os.access("/dev/stdout", os.W_OK)
    if os.isatty(1):
        terminal = describe(os.ttyname(1))
        facts["terminal-name"] = os.ttyname(1).rstrip("0123456789")
        facts["terminal-access"] = f"{terminal['mode']} {terminal['owner']}"
    for name, script in PRIVILEGED.items():
        done = subprocess.run(script, shell=True, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        facts[name] = (done.stdout + done.stderr).strip()
    return facts


def main():
    listing = {
        "process": process(),
        "mounts": mounts(),
        "limits": Path("/proc/self/limits").read_text(),
        "files": {path: describe(path) for path in walk("/")},
    }
    if len(sys.argv) == 1:
        print(json.dumps(listing))
    else:
        partial = Path(f"{sys.argv[1]}.partial")
        partial.write_text(json.dumps(listing))
        partial.rename(sys.argv[1])


main()
