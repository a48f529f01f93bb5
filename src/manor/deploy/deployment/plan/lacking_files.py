"""Notice files that would not reach the services: those that a checkout lacks, and those that a volume hides."""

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


def find_hidden_changes(current: ReleaseSpec, wanted: ReleaseSpec) -> Iterator[Hazard]:
    """Yield a hazard for each volume below which an image has changed, because only an empty one gets those files."""
    known = {seed for record in current.services.values() for seed in record.seeds.items()}
    for name in sorted(wanted.services.keys() & current.services.keys()):
        if wanted.services[name].image == current.services[name].image:
            continue
        for volume, digest in wanted.services[name].seeds.items():
            if volume in current.service_mounts[name].volumes and (volume, digest) not in known:
                known.add((volume, digest))
                paths = visible(", ".join(wanted.service_mounts[name].paths_of(volume)))
                yield Hazard(
                    f"the new image of `{name}` has changed files in {paths}, but the volume `{volume}` would hide"
                    " them; keep the image's files and the volume in separate directories, or add `nocopy` to the"
                    " mount if the service does not need the image's files there",
                    name,
                )
