"""Released names of `manor.delivery` that manor no longer uses."""

from __future__ import annotations

from pathlib import Path

from manor.delivery.manifest import Entry, Manifest
from manor.delivery.objects import ImageTree, _absent


def build_tree(root: Path, manifest: Manifest, staging: Path, store: Path) -> list[str]:
    """Fill the empty directory `root` from the store and the uploads, and sync it to disk.

    Returns the objects that are missing or corrupt. If any, the tree is incomplete but valid uploads are kept.
    """
    tree = ImageTree(root, manifest, store)
    tree.take_staged(staging)
    tree.link_entries()
    tree.save()
    return sorted(tree.missing)


def missing_objects(store: Path, manifest: Manifest) -> list[Entry]:
    """One entry for each object that the store lacks."""
    return list(_absent(store, manifest.objects).values())
