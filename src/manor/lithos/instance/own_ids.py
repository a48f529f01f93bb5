"""`own-ids`: give each sandbox 65,536 user and group ids of its own, so that root inside is unprivileged outside.

Images, volumes and kept layers are id-mapped, so no file keeps these ids, and an allocation lasts only until reboot.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import threading
import zlib
from pathlib import Path

from msgspec.structs import replace

from manor.host.container.launch import create_user_namespace, open_source
from manor.host.container.plan import Source
from manor.host.kernel import mounts
from manor.host.kernel.files import closing_fd
from manor.host.kernel.id_map import IdMap, IdRange, format_map
from manor.host.kernel.rooted_paths import open_beneath_no_symlinks
from manor.host.lithos_files.container import Persistent
from manor.host.lithos_files.field_types import Span
from manor.host.lithos_files.sandbox import OWN_IDS_COUNT
from manor.lithos.errors import StartRefused
from manor.lithos.instance.host import Host
from manor.lithos.validation.results import Instance
from manor.lithos.validation.volumes import planned_volumes

_namespaces: dict[tuple[IdMap, IdMap], int] = {}  # open until the master re-executes, which it does at each reload
_namespaces_lock = threading.Lock()


class IdMappingUnsupported(StartRefused):
    """A directory is on a filesystem without id-mapped mounts."""


def with_allocated_ids(instance: Instance, host: Host) -> Instance:
    """Replace the placeholder ids of an `own-ids` instance with its sandbox's range. Raises StartRefused, OSError."""
    if not instance.limits.own_ids:
        return instance
    id_map = _shifted_map(allocate_range(host.places.id_ranges, host.config.id_pool, instance.name.sandbox))
    identity = replace(instance.identity, uid_map=id_map, gid_map=id_map)
    if not instance.volumes:
        return replace(instance, identity=identity)
    volumes = tuple(
        replace(planned, owner=(planned.volume.user, planned.volume.group))
        if isinstance(planned.volume, Persistent)
        else planned
        for planned in planned_volumes(instance.container, instance.limits, identity, instance.name)[0]
    )
    return replace(instance, identity=identity, volumes=volumes)


def allocate_range(directory: Path, pool: Span, sandbox: str) -> int:
    """Return the first id of the sandbox's range. A symlink `FIRST_ID -> SANDBOX` claims a range atomically."""
    ranges = range(pool.low, pool.high - OWN_IDS_COUNT + 2, OWN_IDS_COUNT)
    preferred = zlib.crc32(sandbox.encode())
    for step in range(len(ranges)):
        first = ranges[(preferred + step) % len(ranges)]
        with contextlib.suppress(FileExistsError):
            os.symlink(sandbox, f"{directory}/{first}")
        if os.readlink(f"{directory}/{first}") == sandbox:
            return first
    raise StartRefused(f"all {len(ranges)} ranges of `id-pool` {pool} are taken; widen it in master.yaml")


def user_namespace(first_id: int, root_uid: int = 0, root_gid: int = 0) -> int:
    """Return a cached user namespace for a range, in which `root_uid` and `root_gid` map to `first_id`."""
    return _namespace_with(_shifted_map(first_id, root_uid), _shifted_map(first_id, root_gid))


def writable_layer_namespace(first_id: int) -> int:
    """Return the id map of a kept layer. It has one more id for the host's root, in whose name the overlay works."""
    id_map = (*_shifted_map(first_id), IdRange(OWN_IDS_COUNT, 0, 1))
    return _namespace_with(id_map, id_map)


def _namespace_with(uid_map: IdMap, gid_map: IdMap) -> int:
    with _namespaces_lock:
        if (uid_map, gid_map) not in _namespaces:
            _namespaces[uid_map, gid_map] = create_user_namespace((format_map(uid_map), format_map(gid_map)))
        return _namespaces[uid_map, gid_map]


@functools.cache
def _shifted_map(first_id: int, root: int = 0) -> IdMap:
    """Map id N to `first_id` + N, except that `root` and 0 trade places."""
    if root == 0:
        parts = [(0, 0, OWN_IDS_COUNT)]
    elif root >= OWN_IDS_COUNT:
        parts = [(root, 0, 1), (1, 1, OWN_IDS_COUNT - 1)]
    else:
        parts = [(root, 0, 1), (1, 1, root - 1), (0, root, 1), (root + 1, root + 1, OWN_IDS_COUNT - root - 1)]
    return tuple(IdRange(inside, first_id + offset, count) for inside, offset, count in parts if count)


def _open_source(source: Source) -> int:
    """Open a source with one lookup instead of one per component. On failure, `open_source` provides the error."""
    try:
        return open_beneath_no_symlinks(*source, os.O_PATH)
    except OSError:
        return open_source(source)


def bind_source(source: Source, target: int, *, read_only: bool, id_map: int | None = None) -> None:
    """Bind-mount a host path. Raises IdMappingUnsupported, OSError."""
    with closing_fd(_open_source(source)) as fd:
        try:
            mounts.bind_descriptors(fd, target, read_only=read_only, id_map=id_map)
        except OSError as error:
            error.filename = os.path.join(*source).rstrip("/")
            if id_map is None or error.errno != errno.EINVAL:
                raise
            cause = "its filesystem does not support the id-mapped mounts that `own-ids` needs"
            raise IdMappingUnsupported(f"{error.filename}: {cause}; move it to ext4, XFS or Btrfs") from error
