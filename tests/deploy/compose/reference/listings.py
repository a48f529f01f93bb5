"""Whole listings of containers of a real Debian image, reduced to what holds for any version of it on any machine.

A file is compared with the image's own archive and a limit with the node's, and only the deviations are kept.

A path that the image lacks has all its fields, and its time is `fixed` if the project set it, else `other`. A limit is
`the node's` if a plain systemd service there has the same. For mounts below /proc and /sys, a listing has the sensitive
paths that are not covered, and whether cgroups are writable.
"""

import contextlib
import json
import os
import shutil
import stat
import subprocess
import tarfile
from collections import Counter, defaultdict
from pathlib import Path

from tests.deploy.compose.reference.debian_image import debian_archive
from tests.deploy.compose.reference.scenario import HERE, TIMEOUT_S
from tests.waiting import NODE_ERRORS, wait_until

LISTINGS = HERE / "listings.json"
LIST = ("python3", "-B", "/mounted/list.py")
FIXED_TIME = 1_600_000_000  # of the project's files, and in its Dockerfile
MANY_FILES = 2**19  # systemd's default hard limit
XATTR = "SCHILY.xattr."
# An engine replaces these, so they are recorded whole.
NOT_FROM_IMAGE = (
    "/dev/",
    "/proc/",
    "/sys/",
    "/run/",
    "/etc/hosts/",
    "/etc/hostname/",
    "/etc/resolv.conf/",
    "/etc/mtab/",
)
_TYPES = {tarfile.DIRTYPE: stat.S_IFDIR, tarfile.SYMTYPE: stat.S_IFLNK, tarfile.FIFOTYPE: stat.S_IFIFO}


def copy_debian_project(target):
    """Modes and times are set here, because git does not store them."""
    shutil.copytree(HERE / "debian", target, ignore=shutil.ignore_patterns("__pycache__"))
    for directory in (target / "mounted", target / "writable"):
        directory.mkdir(exist_ok=True)
        for name in ("equal", "same", "program", "private"):
            (directory / name).write_text("text\n")
        (directory / "soft").symlink_to("same")
    for path in target.rglob("*"):
        path.chmod(0o755 if path.is_dir() or path.name == "program" else 0o600 if path.name == "private" else 0o644)
        os.utime(path, (FIXED_TIME, FIXED_TIME), follow_symlinks=False)
    return target


def output_on_terminal(command, **options):
    master, slave = os.openpty()
    output = bytearray()
    streams = {"stdin": slave, "stdout": slave, "stderr": slave}
    with subprocess.Popen(["setsid", "--ctty", "--wait", *command], **streams, **options) as process:
        os.close(slave)
        with open(master, "rb", buffering=0) as terminal:
            with contextlib.suppress(OSError):  # EIO once the other end is closed
                while block := terminal.read(65_536):
                    output += block
            assert process.wait(TIMEOUT_S) == 0, output[-2000:]
    return output.decode()


def collect_listings(engine):
    """Return context -> `KIND:SUBJECT` -> value, from the running project."""

    def stored(service, name):
        words = ("exec", "-T", service, "sh", "-c", f"cat /run/{name} || true")
        return wait_until(
            lambda: engine.compose(*words) or None, f"the {name} of {service}", within_s=TIMEOUT_S, tolerate=NODE_ERRORS
        )

    outputs = {"root-service-tty": stored("terminal", "service")}
    for service in ("root", "user"):
        for name in ("service", "check"):
            outputs[f"{service}-{name}"] = stored(service, name)
        for name in ("exec", "run"):
            outputs[f"{service}-{name}"] = engine.compose(name, "-T", service, *LIST)
            outputs[f"{service}-{name}-tty"] = engine.compose_on_terminal(name, service, *LIST)
    image = _archived_files()
    node = engine.cluster.names[0]
    node_limits = _parse_limits(engine.cluster.run(node, "systemd-run", "--pipe", "-q", "cat", "/proc/self/limits"))
    return {context: _reduce(output, image, node_limits) for context, output in outputs.items()}


def _reduce(output, image, node_limits):
    listing, _ = json.JSONDecoder().raw_decode(output, output.index('{"process"'))
    facts = listing["mounts"] | {f"process:{name}": value for name, value in listing["process"].items()}
    for name, (soft, hard) in _parse_limits(listing["limits"]).items():
        value = "the node's" if (soft, hard) == node_limits[name] else f"{soft} {hard}"
        if name == "open-files" and int(soft) >= min(MANY_FILES, int(node_limits[name][1])):
            value = "many"
        facts[f"limit:{name}"] = value
    is_root = listing["process"]["Uid"].startswith("0 ")
    return facts | dict(_deviations(_with_sharing(listing["files"]), image, is_root))


def _parse_limits(text):
    """Read /proc/PID/limits, whose first column has a fixed width."""
    return {"-".join(line[:26].split()[1:]): tuple(line[26:].split()[:2]) for line in text.splitlines()[1:]}


def _deviations(files, image, is_root):
    for path, fields in files.items():
        for field, value in fields.items():
            if path in image and value == image[path][field]:
                continue
            if field == "time":
                value = "fixed" if value == FIXED_TIME else "other"
            if path in image or value:
                yield f"{field}:{path}", value or "none"
    for path in image.keys() - files.keys():
        parent = files.get(os.path.dirname(path))
        if parent is not None and (is_root or parent["mode"].endswith("r-x")):
            yield f"mode:{path}", "missing"


def _with_sharing(files):
    """Replace each inode with its other paths."""
    paths = defaultdict(list)
    for path in sorted(files):
        paths[files[path]["inode"]].append(path)
    return {
        path: fields | {"inode": [other for other in paths[fields["inode"]] if other != path]}
        for path, fields in files.items()
    }


def _archived_files():
    """Describe the image's files as `list.py` does."""
    with tarfile.open(debian_archive()) as archive:
        members = {member.name: member for member in archive}
    members = {name: members[member.linkname] if member.islnk() else member for name, member in members.items()}
    links = Counter(member.name for member in members.values())
    files = {str(Path("/", name)): _describe(member, links[member.name]) for name, member in members.items()}
    return {path: fields for path, fields in _with_sharing(files).items() if not f"{path}/".startswith(NOT_FROM_IMAGE)}


def _describe(member, links):
    xattrs = {key: value for key, value in member.pax_headers.items() if key.startswith(XATTR)}
    return {
        "mode": stat.filemode(_TYPES.get(member.type, stat.S_IFREG) | member.mode),
        "owner": f"{member.uid}:{member.gid}",
        "time": int(member.mtime),
        "links": None if member.isdir() else links,
        "inode": member.name,
        "target": member.linkname or None,
        "xattrs": {key.removeprefix(XATTR): os.fsencode(value).hex() for key, value in xattrs.items()},
    }


def fold(listings):
    """Store what all contexts share once, under `*`."""
    first, *others = listings.values()
    common = {name: value for name, value in first.items() if all(other.get(name) == value for other in others)}
    own = {context: {name: facts[name] for name in facts.keys() - common} for context, facts in listings.items()}
    return {"*": common} | own


def flatten(listings):
    """Return `CONTEXT:KIND:SUBJECT` -> value, from folded or plain listings."""
    common = listings.get("*", {})
    contexts = listings.keys() - {"*"}
    return {f"{context}:{name}": value for context in contexts for name, value in (common | listings[context]).items()}
