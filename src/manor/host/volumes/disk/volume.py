"""The directory of a named volume.

New content is staged in `.incoming/`, flushed, and made visible by one rename, so a kill at any moment leaves a whole
volume. Beside the volumes of a sandbox:

    .incoming/NAME/data      being loaded or received; `complete` beside it holds the id of the finished transfer
    .moved/NAME              a copy that an interrupted move or restore of 1.1.0 or earlier has hidden
    .[un]replicating/NAME    a part of a conversion, as is `.keeping/NAME`; see `data/storage/conversion.py`
    .replaced/NAME.TIME      what a load, a restore or a conversion has replaced; deleted only with the volume
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

from manor.config.errors import ManorError
from manor.config.program_errors import first_errors
from manor.host.kernel.file_systems import exchange, sync_file_system
from manor.host.kernel.files import exists, locked_directory, remove_tree, sync_directory, write_whole
from manor.host.kernel.locks import Holder, find_holder, named_lock
from manor.host.kernel.mounts import read_mounts
from manor.host.volumes.disk.volumes_dir import VOLUMES_DIR_MODE, make_volumes_dir
from manor.host.volumes.presence import remove_label
from manor.host.volumes.replaced import replaced_contents
from manor.model.volumes.space import available_bytes

_TAR: Final = ("tar", "--numeric-owner", "--xattrs", "--xattrs-include=user.*", "--acls")
_LARGE_WRITES: Final = ("--record-size=4M", "--read-full-records")  # a replicated volume flushes each write
_RSYNC: Final = ("rsync", "--archive", "--hard-links", "--acls", "--xattrs", "--sparse", "--numeric-ids", "--delete")
_RSYNC_FILES_CHANGED: Final = (23, 24)  # exit statuses that are normal while the volume is in use
_RELAY: Final = "sh -c 'exec 5<&0 2>&-; cat <&5 >&4 & exec cat <&3'"  # in place of ssh; it exits with the peer
_LOCKS: Final = Path("/run/manor-volume-locks")  # a full or read-only data disk must not prevent a backup
_UNFINISHED: Final = (".incoming", ".moved", ".replicating", ".unreplicating", ".keeping")
_RSYNC_DAEMON: Final = """log file = /dev/null
reverse lookup = no
[volume]
path = {path}
uid = 0
gid = 0
use chroot = yes
read only = no
munge symlinks = no
"""


@dataclass(frozen=True, slots=True)
class Volume:
    path: Path

    def hidden(self, kind: str) -> Path:
        self.path.parent.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        self.path.parent.mkdir(mode=VOLUMES_DIR_MODE, exist_ok=True)
        (self.path.parent / kind).mkdir(mode=0o700, exist_ok=True)
        return self.path.parent / kind / self.path.name

    def state(self) -> str:
        return "present" if exists(self.path) else "moved" if exists(self.hidden(".moved")) else "absent"

    def size(self) -> int:
        """Return the bytes on disk. Files that vanish meanwhile are no error."""
        done = subprocess.run(["du", "-sxB1", self.path], capture_output=True, text=True, errors="replace")
        if not done.stdout:
            raise ManorError(done.stderr.strip())
        return int(done.stdout.split()[0])

    def available(self) -> int:
        """Return the bytes that new content may take. It replaces what an earlier attempt has staged."""
        staging = self.hidden(".incoming")
        usage = shutil.disk_usage(staging.parent)
        staged = Volume(staging).size() if exists(staging) else 0
        return available_bytes(usage.free + staged, usage.total)

    @contextlib.contextmanager
    def locked(self, *, wait: bool = True, purpose: str = "a change") -> Iterator[None]:
        """Exclude backups, and whatever replaces or deletes the volume. Raises BlockingIOError unless `wait`."""
        _LOCKS.mkdir(mode=0o700, exist_ok=True)
        self._lock.mkdir(exist_ok=True)
        with named_lock(self._lock, self._describe(purpose), wait=wait):
            yield

    def lock_holder(self) -> Holder | None:
        return find_holder(self._lock)

    @property
    def _lock(self) -> Path:
        return _LOCKS / hashlib.blake2b(os.fsencode(self.path), digest_size=12).hexdigest()

    def _describe(self, purpose: str) -> str:
        return f"{purpose} of {self.path.parent.name}/{self.path.name}"

    def is_locked(self) -> bool:
        try:
            with self.locked(wait=False):
                return False
        except BlockingIOError:
            return True

    def is_staging(self) -> bool:
        """Return whether new content is being written beside it. This creates nothing."""
        staging = self.path.parent / ".incoming" / self.path.name
        try:
            with locked_directory(staging, fcntl.LOCK_SH | fcntl.LOCK_NB):
                return False
        except FileNotFoundError:
            return False
        except BlockingIOError:
            return True

    def is_mounted_by(self, pid: int | str) -> bool:
        """Return whether a process has the volume or a part of it mounted. A backup's read-only view does not count."""
        try:
            mounts = read_mounts(pid)
        except OSError:  # it has exited
            return False
        for mount in mounts:
            if {"ro", "nosymfollow"}.issubset(mount.options):
                continue
            parts = mount.root.split("/")
            for subpath in (parts[index + 1 :] for index, part in enumerate(parts) if part == self.path.name):
                with contextlib.suppress(OSError):
                    if self.path.joinpath(*subpath).samefile(f"/proc/{pid}/root{mount.target}"):
                        return True
        return False

    def require_unused(self) -> None:
        """Refuse if any process has the volume mounted, whatever the scheduler believes."""
        checked = set()
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):  # it has exited
                view = (process / "ns/mnt").readlink(), (process / "root").readlink()
                if view not in checked and self.is_mounted_by(process.name):
                    raise ManorError(f"{self.path} is in use by process {process.name}")
                (process / "root").readlink()  # the check counts only if it has not exited meanwhile
                checked.add(view)

    def archive(self, output: IO[bytes] | None = None) -> None:
        """Write a tar.gz, by default to standard output."""
        self.require_unused()
        _run(*_TAR, "--sparse", "--use-compress-program=gzip -1", "-C", self.path, "-cf", "-", ".", stdout=output)

    def can_spool(self) -> str:
        """Return `yes` if an archive fits beside the volume."""
        usage = shutil.disk_usage(self.path.parent)
        fits = self.size() < available_bytes(usage.free, usage.total)
        return "yes" if fits and os.access(self.path.parent, os.W_OK) else "no"

    def archive_spooled(self) -> None:
        """Write an archive as `archive` does, but read the whole volume before the first byte is written."""
        with tempfile.TemporaryFile(dir=self.path.parent, prefix=".") as spool:
            self.archive(spool)
            spool.seek(0)
            _run("cat", stdin=spool)

    def staged_links(self) -> str:
        """Return `none` if no staged file has a second name, which an update in place would change too."""
        return "some" if _has_hard_links(self.hidden(".incoming")) else "none"

    def staged_surprise(self) -> str:
        """Describe staged content that has nothing in common with the volume, as an archive of the wrong directory."""
        present = sorted(os.listdir(self.path)) if exists(self.path) else []
        staged = sorted(os.listdir(self.hidden(".incoming") / "data"))
        if not present or not set(present).isdisjoint(staged):
            return ""
        new, old = (", ".join(map(ascii, names[:3])) for names in (staged, present))
        return f"its top directory has {new or 'nothing'}, and the volume's has {old}"

    def send(self, *, final: bool, in_place: bool = False) -> None:
        """Run rsync against the `receive` at the other end of standard input and output.

        The final pass compares checksums: a write through mmap need not change a file's time. With `in_place`,
        the receiver writes only the changed blocks of a file instead of a new copy.
        """
        if final:
            self.require_unused()
        _run(
            "sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >&2', "sh", *_RSYNC, *(["--checksum"] if final else []),
            *(["--inplace"] if in_place else []), "--blocking-io", f"--rsh={_RELAY}", f"{self.path}/", "peer::volume/",
            tolerated=() if final else _RSYNC_FILES_CHANGED,
        )  # fmt: skip

    def copy_to(self, directory: Path, *, final: bool) -> None:
        """Copy the volume to a directory on this node, in place: there may be no space for a file's second copy."""
        options = ["--delete-before", "--no-whole-file", *(["--checksum"] if final else [])]
        if exists(directory) and not _has_hard_links(directory):
            options.append("--inplace")
        _run(*_RSYNC, *options, f"{self.path}/", f"{directory}/", tolerated=() if final else _RSYNC_FILES_CHANGED)

    def receive(self, id: str) -> None:
        """Run an rsync daemon for one connection, confined to the staging directory. It reuses an earlier attempt."""
        with self.staging(id) as data:
            write_whole(config := data.with_name("rsyncd.conf"), _RSYNC_DAEMON.format(path=data).encode())
            _run("rsync", "--server", "--daemon", f"--config={config}", ".")

    def extract(self, id: str, *, gzip: bool) -> None:
        """Stage the tar archive on standard input."""
        with self.staging(id) as data:
            remove_tree(data)
            data.mkdir(mode=0o755)
            if exists(self.path):  # for an archive without an entry for its top directory
                present = self.path.stat()
                os.chown(data, present.st_uid, present.st_gid)
                data.chmod(present.st_mode & 0o7777)
            try:
                unpack(data, gzip=gzip)
            except ManorError:
                remove_tree(data)  # it may have filled the disk under the running services
                raise

    @contextlib.contextmanager
    def staging(self, id: str) -> Iterator[Path]:
        """Yield the directory to fill for `activate`. It counts as complete only if the block succeeds."""
        staging = self.hidden(".incoming")
        staging.mkdir(exist_ok=True)
        with named_lock(staging, self._describe("the new content")):
            (staging / "complete").unlink(missing_ok=True)
            (staging / "data").mkdir(exist_ok=True)
            yield staging / "data"
            sync_file_system(staging)
            write_whole(staging / "complete", id.encode())

    def staged_transfer(self) -> str:
        """Return the id of the transfer whose content is staged, once a running one has ended; empty if none is."""
        staging = self.hidden(".incoming")
        with contextlib.suppress(FileNotFoundError), locked_directory(staging):
            return (staging / "complete").read_text()
        return ""

    def require_staged(self, id: str) -> None:
        complete = self.hidden(".incoming") / "complete"
        if not exists(complete) or complete.read_text() != id:
            raise ManorError(f"the transfer to {complete.parent} is incomplete, or another command has overwritten it")

    def activate(self, id: str) -> Path | None:
        """Make the staged content the volume. Returns where its previous content is now, if it had any."""
        staging = self.hidden(".incoming")
        with self.locked(), locked_directory(staging):
            self.require_staged(id)
            self.require_unused()
            staged = staging / "data"
            if exists(self.path):  # first, because no journal would find the previous content after a power loss
                staged = self.set_aside(staged)
            self.swap_in(staged)
        return staged if exists(staged) else None

    def swap_in(self, staged: Path) -> None:
        """Make a flushed directory the volume, atomically. The previous content, if any, takes its place.

        Every move, restore, load and conversion to this disk ends here.
        """
        self.require_unused()
        make_volumes_dir(self.path.parent)
        remove_label(self.path)
        if exists(self.path):
            exchange(staged, self.path)
        else:
            staged.rename(self.path)
        sync_directory(staged.parent)
        sync_directory(self.path.parent)

    def set_aside(self, directory: Path) -> Path:
        """Move a directory to `.replaced/`, and return its new path."""
        kept = Path(f"{self.hidden('.replaced')}.{time.time_ns()}")
        rename_durably(directory, kept)
        return kept

    def keep_shipped(self) -> None:
        """Turn this node's copy of a release's files into the volume, as lithos does at the first write."""
        state = self.hidden(".shipped")
        state.mkdir(exist_ok=True)
        with locked_directory(state):
            if not exists(self.path):
                remove_label(self.path)
                (state / "data").mkdir(exist_ok=True)
                (state / "data").rename(self.path)
                sync_directory(self.path.parent)

    def reinstate(self) -> None:
        self.hidden(".moved").rename(self.path)
        sync_directory(self.path.parent)

    def remove(self, *, wait: bool = True) -> None:
        with self.locked(wait=wait, purpose="the removal"):
            self.require_unused()
            for kind in _UNFINISHED:
                self._delete(self.path.parent / kind / self.path.name)
            self.delete_copy()

    def remove_earlier_content(self, *, wait: bool = True) -> None:
        """Delete what was staged or set aside for a volume that no longer exists."""
        parent = self.path.parent
        name = self.path.name
        kept = replaced_contents(self.path)
        unfinished = [parent / kind / name for kind in _UNFINISHED]
        with self.locked(wait=wait, purpose="the removal"):
            for path in (*kept, *unfinished, parent / ".shipped" / name / "replaced"):
                if exists(path):
                    Volume(path).require_unused()
                    self._delete(path)

    def delete_copy(self) -> None:
        """Delete this node's copy. Call it inside `locked`."""
        self.require_unused()
        self._delete(self.path)
        remove_label(self.path)

    def _delete(self, path: Path) -> None:
        """Rename first: half a tree must never pass for a volume."""
        remove_tree(trash := self.hidden(".trash"))
        if exists(path):
            remove_tree(path.rename(trash))


def rename_durably(source: Path, target: Path) -> None:
    source.rename(target)
    sync_directory(source.parent)
    sync_directory(target.parent)


def _has_hard_links(directory: Path) -> bool:
    done = subprocess.run(["find", directory, "-type", "f", "-links", "+1", "-print", "-quit"], capture_output=True)
    return bool(done.stdout or done.returncode)


def unpack(directory: Path, *, gzip: bool, source: IO[bytes] | None = None) -> None:
    """Extract a tar archive; without `source`, that on standard input."""
    _run(*_TAR, *_LARGE_WRITES, *(["--gzip"] if gzip else []), "-C", directory, "-xpf", "-", stdin=source)


def _run(
    *words: str | Path, tolerated: Sequence[int] = (), stdin: IO[bytes] | None = None, stdout: IO[bytes] | None = None
) -> None:
    done = subprocess.run(words, stdin=stdin, stdout=stdout, stderr=subprocess.PIPE, text=True, errors="replace")
    if done.returncode != 0 and done.returncode not in tolerated:
        raise ManorError(first_errors(done.stderr, 3) or f"{words[0]}: exit status {done.returncode}")
