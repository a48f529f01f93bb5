"""Notice a checkout that lacks the content of a directory that is read-only, or that no service has written to yet."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from manor.config.errors import visible
from manor.deploy.deployment.plan.steps import Hazard
from manor.model.release import ReleaseSpec


def find_lacking_files(current: ReleaseSpec, wanted: ReleaseSpec, existing: Collection[str]) -> Iterator[Hazard]:
    """Yield a hazard for each directory that would lose all of its files, or most untracked ones if it is writable."""
    filled = {record.path for record in current.mounts if record.has_files}
    for record in wanted.mounts:
        if record.path in filled and not (record.has_files or record.is_file or record.volume):
            yield Hazard(
                f"`{visible(record.path)}` has files in the running release and none in this checkout, so the services"
                " would lose them; build or fetch its content first, or remove the mount"
            )
    counts = {record.volume: record.counts for record in current.mounts}
    for record in wanted.mounts:
        before = counts.get(record.volume)
        if before is None or record.counts is None or record.volume in existing:
            continue
        lacking = min(before.untracked - record.counts.untracked, before.total - record.counts.total)
        if 2 * lacking > before.untracked:
            yield Hazard(
                f"this checkout lacks {lacking} of the {before.total} files that the running release has in"
                f" `{visible(record.path)}`, so the services would lose them; deploy from the checkout that has them,"
                " or list that path in `x-manor.files` if this is intended",
                volume=record.volume,
            )
