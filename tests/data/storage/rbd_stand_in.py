#!/usr/bin/python3
"""`rbd device map|unmap|list` for nodes whose kernel has no rbd module. It is installed as /usr/local/bin/rbd.

librbd takes the image's lock and serves it as a FUSE file, which backs a loop device. Locking and fencing are Ceph's.
"""

import ctypes
import errno
import fcntl
import json
import os
import signal
import stat
import struct
import subprocess
import sys
import time
from pathlib import Path

STATE = Path("/run/rbd-stand-in")
GETATTR, OPEN, READ, WRITE, RELEASE, FSYNC, INIT = 3, 14, 15, 16, 18, 20, 26  # linux/fuse.h
WITHOUT_REPLY = (2, 36, 42)
BIG_WRITES, MAX_PAGES, DIRECT_IO = 1 << 5, 1 << 22, 1
REQUEST_MAX = 1 << 20
LOOP_CTL_GET_FREE, LOOP_CONFIGURE, AUTOCLEAR, LOOP_DIRECT_IO = 0x4C82, 0x4C0A, 4, 16  # linux/loop.h


def respond(image, operation, body):
    if operation == INIT:
        return struct.pack("<IIIIHHIIH34x", 7, 31, 0, BIG_WRITES | MAX_PAGES, 16, 12, REQUEST_MAX, 1, 256)
    if operation == GETATTR:
        return struct.pack("<Q8xQQ44xII20x", 1 << 30, 1, image.size(), stat.S_IFREG | 0o600, 1)
    if operation == OPEN:
        return struct.pack("<QI4x", 0, DIRECT_IO)
    if operation == READ:
        return image.read(*struct.unpack_from("<8xQI", body))
    if operation == WRITE:
        return struct.pack("<I4x", image.write(body[40:], *struct.unpack_from("<8xQ", body)))
    return b"" if operation in (RELEASE, FSYNC) else None  # nothing is cached


def serve_fuse(fuse, options, spec):
    import rados
    import rbd

    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    pool, name = spec.split("/")
    with (
        rados.Rados(rados_id=options["id"], conffile=options["conf"], conf={"rbd_cache": "false"}) as cluster,
        cluster.open_ioctx(pool) as context,
        rbd.Image(context, name) as image,
    ):
        if "exclusive" in options["options"].split(","):
            image.lock_acquire(rbd.RBD_LOCK_MODE_EXCLUSIVE)
        while request := os.read(fuse, REQUEST_MAX + 4096):
            operation, number = struct.unpack_from("<4xIQ", request)
            try:
                reply = respond(image, operation, request[40:])
                error = errno.ENOSYS if reply is None else 0
            except rbd.Error:
                reply, error = None, errno.EIO
            if operation not in WITHOUT_REPLY:
                os.write(fuse, struct.pack("<IiQ", 16 + len(reply or b""), -error, number) + (reply or b""))


def open_device(path, kind, major, minor):
    path.unlink(missing_ok=True)
    os.mknod(path, kind | 0o600, os.makedev(major, minor))
    return os.open(path, os.O_RDWR)


def attach_loop(backing):
    control = open_device(Path(f"/dev/loop-control-{os.getpid()}"), stat.S_IFCHR, 10, 237)
    while True:
        number = fcntl.ioctl(control, LOOP_CTL_GET_FREE)
        device = Path(f"/dev/rbd{os.getpid()}")
        loop = open_device(device, stat.S_IFBLK, *map(int, Path(f"/sys/block/loop{number}/dev").read_text().split(":")))
        try:
            fcntl.ioctl(loop, LOOP_CONFIGURE, struct.pack("<II52xI240x", backing, 0, AUTOCLEAR | LOOP_DIRECT_IO))
            return device
        except OSError as error:
            os.close(loop)
            if error.errno != errno.EBUSY:  # another node was faster
                raise


def hold(options, spec):
    """The FUSE server has neither the loop device nor any file system on one, or its own exit could wait for it."""
    for mounted in Path("/run/manor-storage/mounts").glob("*"):
        subprocess.run(["umount", "--lazy", "--no-canonicalize", mounted], capture_output=True)
    file = STATE / f"{options['unit']}.disk"
    file.touch()
    fuse = open_device(Path(f"/dev/fuse-{os.getpid()}"), stat.S_IFCHR, 10, 229)
    settings = f"fd={fuse},rootmode=100000,user_id=0,group_id=0,allow_other"
    assert ctypes.CDLL(None).mount(b"rbd", bytes(file), b"fuse", 0, settings.encode()) == 0
    if os.fork() == 0:
        try:
            serve_fuse(fuse, options, spec)
        except Exception as error:
            file.with_suffix(".error").write_text(f"rbd: map failed: {error}")
        return
    os.close(fuse)
    assert file.stat().st_size
    device = attach_loop(os.open(file, os.O_RDWR))
    pool, name = spec.split("/")
    file.with_suffix(".new").write_text(json.dumps({"pool": pool, "name": name, "device": str(device)}))
    file.with_suffix(".new").rename(file.with_suffix(".json"))
    os.wait()


def map_image(spec):
    unit = f"rbd-{os.urandom(4).hex()}"
    start = ["systemd-run", "--quiet", "--collect", f"--unit={unit}", "-pDefaultDependencies=no", "-pTimeoutStopSec=5"]
    options = [word for word in sys.argv if word.startswith("--")]
    subprocess.run([*start, "unshare", "-m", __file__, *options, f"--unit={unit}", "device", "hold", spec], check=True)
    result, error = STATE / f"{unit}.json", STATE / f"{unit}.error"
    deadline = time.monotonic() + 30
    while not result.exists():
        if error.exists() or time.monotonic() > deadline:
            subprocess.run(["systemctl", "stop", unit], capture_output=True)
            sys.exit(error.read_text() if error.exists() else "rbd: map failed: (110) Connection timed out")
        time.sleep(0.05)
    print(json.loads(result.read_text())["device"])


def mappings():
    return {file: json.loads(file.read_text()) for file in STATE.glob("*.json")}


def unmap(device, *, force):
    (file,) = (file for file, mapping in mappings().items() if mapping["device"] == device)
    try:
        if not force:
            os.fsync(os.open(device, os.O_RDONLY | os.O_EXCL))
    except OSError as error:
        sys.exit(f"rbd: unmap failed: {error.strerror}")
    file.unlink()
    subprocess.run(["systemctl", "stop", file.stem], capture_output=True)
    os.unlink(device)


def main():
    options = {word[2:].partition("=")[0]: word.partition("=")[2] for word in sys.argv if word.startswith("--")}
    STATE.mkdir(exist_ok=True)
    match [word for word in sys.argv[1:] if not word.startswith("--")]:
        case ["device", "map", spec]:
            map_image(spec)
        case ["device", "hold", spec]:
            hold(options, spec)
        case ["device", "unmap", device]:
            unmap(device, force=options.get("options") == "force")
        case ["device", "list"]:
            print(json.dumps(list(mappings().values())))
        case _:
            os.execv("/usr/bin/rbd", sys.argv)


if __name__ == "__main__":
    main()
