"""Prove to have a part of an image, so that a node may copy it from another sandbox instead of waiting for an upload.

A manifest proves nothing, because hashes may be known where the files are not. So the node chooses a challenge, and the
sender hashes that together with the objects. The node offers only a large file, or a large directory that is the same
throughout: an offer of any single object would confirm guesses at another project's small files.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from operator import attrgetter
from typing import Final

from manor.host.kernel.files import closing_fd
from manor.host.kernel.holes import read_chunks
from manor.image_delivery.manifest import Entry, Manifest

PART_BYTES_MIN: Final = 1 << 20  # less is uploaded as quickly
_SAMPLES: Final = 4


def prove(challenge: str, objects: Iterable[str], open_object: Callable[[str], int]) -> str:
    """`open_object` returns a new descriptor."""
    digest = hashlib.sha256(challenge.encode())
    for name in sorted(objects):
        with closing_fd(descriptor := open_object(name)):
            for chunk in read_chunks(descriptor):
                digest.update(chunk)
    return digest.hexdigest()


def sample_hashes(missing: Collection[Entry]) -> set[bytes]:
    """Return a few hashes to look for in other manifests, which is much quicker than to parse those."""
    by_size = sorted(missing, key=attrgetter("size"), reverse=True)
    return {entry.hash.encode() for entry in (*by_size[:_SAMPLES], *by_size[:: len(by_size) // _SAMPLES + 1])}


def find_shared_objects(manifest: Manifest, other: Manifest, missing: Mapping[str, Entry]) -> list[str]:
    """Return the missing objects in the large parts that both images have at the same path."""
    own, theirs = ({(entry.path, entry.object, entry.target) for entry in one.entries} for one in (manifest, other))
    changed = {path for differing, _, _ in own ^ theirs for path in _from_top(differing)}
    parts: dict[bytes, set[str]] = {}
    for entry in manifest.entries:
        if entry.path not in changed:
            part = next(path for path in _from_top(entry.path) if path not in changed)
            parts.setdefault(part, set()).add(entry.object)
    wanted = (objects & missing.keys() for objects in parts.values())
    large = (objects for objects in wanted if sum(missing[name].size for name in objects) >= PART_BYTES_MIN)
    return sorted({name for objects in large for name in objects})


def _from_top(path: bytes) -> Iterator[bytes]:
    """Yield the top of the image, each directory that leads to a path, and the path."""
    names = path.split(b"/")
    return (b"/".join(names[:count]) for count in range(len(names) + 1))
