"""A fence: a node's record that a volume is being given to another node, so that no container may use its copy here.

It names the last generation of the volume on this node, and holds until the schedule gives the node a later one. That
happens when the volume comes back, or when the node rejoins and still has it (`lift_fences` in `policy/copies.py`).
It also ends once every command that has set it has failed, and has withdrawn.
Fences are stored beside the files that start services, because the volume's own disk may have failed.

A killed command needs no cleanup. The leader lifts its fence once no operation is under way, by raising the
generation, which also fails any operation that was planned on the fenced one.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import msgspec

from manor.config.errors import ManorError
from manor.host.kernel.files import exists, locked_directory, sync_directory, write_whole
from manor.host.volumes.presence import OwnVolumes
from manor.model.volumes.unsaved import KilledServer


class VolumeFenced(ManorError):
    """This node's copy of a volume may not be used."""


class FenceRequest(msgspec.Struct, frozen=True, kw_only=True):
    generations: dict[str, int]  # by `SANDBOX/NAME`, as the cluster knows them
    holder: str = ""  # identifies the command; without it, the fence cannot be withdrawn


class FenceResult(msgspec.Struct, frozen=True, kw_only=True):
    stopped: list[str] = []  # the instances of daemons
    killed: list[KilledServer] = []


class LiftRequest(msgspec.Struct, frozen=True, kw_only=True):
    volumes: list[str]
    holder: str
    stopped: list[str] = []  # as in the fence's result


class LiftResult(msgspec.Struct, frozen=True, kw_only=True):
    fenced: list[str] = []  # the volumes that another command has fenced too
    not_ready: list[str] = []


class _Fence(msgspec.Struct, frozen=True, kw_only=True):
    generation: int
    holders: list[str] = msgspec.field(default_factory=lambda: [""])


def write_fence(directory: Path, key: str, generation: int, own: OwnVolumes, holder: str = "") -> None:
    """Fence a volume durably. After the loss of a majority, the node may know a later generation than the cluster."""
    if key in own.labels:
        generation = max(generation, own.labels[key].generation)
    path = directory / key
    path.parent.mkdir(parents=True, exist_ok=True)
    with locked_directory(directory):
        holders = sorted({holder, *_holders(path, key, own)})
        write_whole(path, msgspec.json.encode(_Fence(generation=generation, holders=holders)), durable=True)
    sync_directory(directory)
    sync_directory(directory.parent)


def withdraw_fence(directory: Path, key: str, own: OwnVolumes, holder: str) -> bool:
    """Take back one command's fence, and return whether the volume may be used now. Raises OSError."""
    path = directory / key
    if not exists(path):
        return True
    with locked_directory(directory):
        holders = _holders(path, key, own)
        others = [other for other in holders if other != holder or not other]
        if not others:
            path.unlink(missing_ok=True)
            sync_directory(path.parent)
        elif others != holders:
            fence = _Fence(generation=_read_generation(path), holders=others)
            write_whole(path, msgspec.json.encode(fence), durable=True)
    return not others


def _holders(path: Path, key: str, own: OwnVolumes) -> list[str]:
    """Return the commands whose fence is in force. One that is unknown has the empty name."""
    try:
        fence = msgspec.json.decode(path.read_bytes(), type=_Fence)
    except FileNotFoundError:
        return []
    except msgspec.MsgspecError:  # a damaged fence holds
        return [""]
    return fence.holders if is_in_force(key, fence.generation, own) else []


def is_in_force(key: str, generation: int, own: OwnVolumes) -> bool:
    """Return whether a fence of this generation holds: the schedule has given the node no later one."""
    return key not in own.labels or own.labels[key].generation <= generation


def remove_fence(directory: Path, key: str) -> None:
    (directory / key).unlink(missing_ok=True)


def read_fences(directory: Path, sandbox: str) -> dict[str, int]:
    """Return the fenced generation of a sandbox's volumes, by name. Those that cannot be read are left out."""
    fences = {}
    with contextlib.suppress(OSError):
        for name in sorted(os.listdir(directory / sandbox)):
            if not name.startswith("."):
                with contextlib.suppress(msgspec.MsgspecError):
                    fences[name] = _read_generation(directory / sandbox / name)
    return fences


def require_unfenced(directory: Path, key: str, own: OwnVolumes) -> None:
    """Raise VolumeFenced unless the volume has no fence, or has begun a later generation here. Raises OSError."""
    path = directory / key
    if not _holders(path, key, own):
        return
    raise VolumeFenced(
        f"it is fenced, because another node may have taken it over; to use this copy all the same, delete {path}"
    )


def _read_generation(path: Path) -> int:
    return msgspec.json.decode(path.read_bytes(), type=_Fence).generation
