"""Download a snapshot beside a volume. `volume_files.Volume.activate` then swaps it in with one rename."""

from __future__ import annotations

import os
from pathlib import Path

from manor.backup import dumps, isolated, stored
from manor.backup.config import TRANSFER_WITHIN_S
from manor.backup.model import STORED, Restored, Snapshot
from manor.backup.node import Node
from manor.kernel.files import remove_tree
from manor.kernel.rooted_paths import open_beneath_no_symlinks
from manor.verwalter.volume_files import Volume


def fetch(node: Node, snapshot: Snapshot, scratch: Path) -> Restored:
    """Replace the directory `scratch` with a snapshot. Without a lock, this works on a full repository too."""
    remove_tree(scratch)
    scratch.mkdir(mode=0o700)
    node.restic().run(["restore", "--no-lock", f"--target={scratch}", "--", snapshot.id], within_s=TRANSFER_WITHIN_S)
    data, dump = scratch / "files", scratch / "dump"
    if dump.exists():
        data.mkdir()
    _move_copies(scratch / "copies", data)
    uid, gid, mode = snapshot.owner
    os.chown(data, uid, gid)
    data.chmod(mode)
    return Restored(data, dump if dump.exists() else None, snapshot.method, snapshot.service)


def _move_copies(copies: Path, data: Path) -> None:
    for directory, _, names in os.walk(copies):
        parent = open_beneath_no_symlinks(data, os.path.relpath(directory, copies), os.O_PATH)
        try:
            for name in names:
                os.rename(os.path.join(directory, name), name, dst_dir_fd=parent)
        finally:
            os.close(parent)


def stage(node: Node, snapshot: Snapshot, key: str, transfer: str) -> None:
    """Prepare a snapshot as the next content of the volume `key`, which stays in use. Raises ManorError, OSError."""
    target = node.target(key)
    with node.locked(key), Volume(target.path).staging(transfer) as data:  # a running backup would block the swap
        scratch = data.with_name("snapshot")
        if scratch.exists():  # of a restore that was killed
            isolated.remove_containers(target)
        try:
            if snapshot.method == STORED:
                restored = stored.fetch(node, snapshot, target, scratch)
            else:
                restored = fetch(node, snapshot, scratch)
            if restored.dump is not None:
                dumps.feed(target, restored)
            remove_tree(data)
            restored.data.rename(data)
        finally:
            remove_tree(scratch)
