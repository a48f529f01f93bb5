"""Recognise deployments that are probably mistakes, and explain their consequences. No I/O."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from datetime import UTC, datetime
from typing import Final

from manor.model.origin import Origin
from manor.model.volumes.mounts import name_volumes

Distance = tuple[int, int] | None  # commits that only we have, and that only they have; None if we lack their commit
_TEMPORARY: Final = r"(?i)(?<![a-z])te?mp(?![a-z])|(^|/)(dev/fd|proc|var/folders)/"


def is_same_project(ours: Origin, theirs: Origin, distance: Distance) -> bool:
    """Return whether both come from one directory of one repository. A moved or forked one has their commit."""
    if ours.commit is None or theirs.commit is None or ours.directory != theirs.directory:
        return False
    if ours.repository and theirs.repository:
        if _repository_key(ours.repository) == _repository_key(theirs.repository):
            return True
        return distance is not None and 0 in distance
    if ours.root_commit and theirs.root_commit:
        return ours.root_commit == theirs.root_commit
    return True  # a shallow clone without a remote cannot be told from any other


def name_taken(name: str, ours: Origin, theirs: Origin, distance: Distance) -> str | None:
    if theirs.commit is None or is_same_project(ours, theirs, distance):
        return None
    return (
        f"`{name}` was deployed from {_source(theirs)} {_deployed(theirs)}, but this is a different project, "
        f"{_source(ours)}. It would replace that one and take over its volumes. To run both, give this one another name"
    )


def stale_checkout(
    name: str, ours: Origin, theirs: Origin, distance: Distance, skipped: Collection[str] = ()
) -> str | None:
    """Return a warning if this checkout is older than the last deployment.

    That may have changed nothing, as when it reverts this commit. `skipped` are the commits that it has passed over.
    If neither commit is known to follow the other, as on another branch, their times decide.
    """
    if ours.commit is None or theirs.commit is None or ours.commit == theirs.commit:
        return None
    only_ours, only_theirs = distance or (None, None)
    is_ancestor = only_ours == 0 or ours.short_id in theirs.ancestors
    if is_ancestor or (only_theirs != 0 and (ours.committed_at or 0) < (theirs.committed_at or 0)):
        last = f"runs the commit {_commit(theirs)}, deployed {_deployed(theirs)}"
        remedy = "Run `git pull` first, or use `manor rollback`"
    elif ours.short_id in skipped:
        last = "was deployed from a later commit, which changed nothing"
        remedy = "Run `git pull` first"
    else:
        return None
    undone = "the newer changes" if not only_theirs else f"{only_theirs} commit{'s' * (only_theirs > 1)}"
    return f"`{name}` {last}, and this checkout is older: {_commit(ours)}. Deploying it would undo {undone}. {remedy}"


def env_files_changed(name: str, ours: Origin, theirs: Origin) -> str | None:
    if ours.env_files is None or theirs.env_files is None:
        return None
    if _lasting_names(ours.env_files) == _lasting_names(theirs.env_files):
        return None
    before, now = (", ".join(origin.env_files or [".env"]) for origin in (theirs, ours))
    return (
        f"`{name}` was deployed with the variables of {before}, and would get those of {now}. "
        "If these belong to another environment, check -p and --env-file"
    )


def _lasting_names(files: Iterable[str]) -> list[str | None]:
    """Return the names, with None for a temporary file, which a pipeline names differently in each run."""
    return [None if re.search(_TEMPORARY, file) else file for file in files]


def project_renamed(name: str, other: str, shared: Collection[str], setting: str) -> str:
    return (
        f"this project already runs as `{other}`. As `{name}` it would run a second time, "
        f"without the data that `{other}` has in {name_volumes(shared)}. "
        f"To update that one, write {setting}"
    )


def removed_project_renamed(name: str, other: str, shared: Collection[str], setting: str) -> str:
    return (
        f"this project last ran as `{other}`, which has its current data in {name_volumes(shared)}. "
        f"As `{name}` it would start without that data. To keep it, write {setting}"
    )


def _repository_key(url: str) -> str:
    """Equal for the HTTPS and SSH addresses of a repository."""
    address = re.sub(r"^[^/]*://([^/:]*)(:[0-9]+)?", r"\1", url.lower())
    return re.sub("[:/]+", "/", address).rstrip("/").removesuffix(".git")


def _source(origin: Origin) -> str:
    if origin.commit is None:
        return "a directory outside any git repository"
    repository = origin.repository or f"the repository that starts with {(origin.root_commit or origin.commit)[:7]}"
    return f"{origin.directory}/ in {repository}" if origin.directory else repository


def _deployed(origin: Origin) -> str:
    return f"by {origin.deployer} on {datetime.fromtimestamp(origin.deployed_at / 1000, UTC):%Y-%m-%d %H:%M} UTC"


def _commit(origin: Origin) -> str:
    return f"{(origin.commit or '')[:7]} ({origin.subject})"
