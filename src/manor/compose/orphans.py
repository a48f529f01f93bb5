"""Orphans: services that run in the cluster but are no longer in the Compose file. They stay until removed."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from manor.compose.parser.model import Data, Project
from manor.model.release import ReleaseSpec, ServiceRecord

SETUP_KEY: Final = "setup_services"  # in a release that `manor run` made: the services that it starts


def find_orphans(release: Data, current: Data) -> dict[str, str]:
    """Return the daemons and scheduled commands that only the current release has, each with its kind."""
    declared = current.get("role") or {}
    names = {*release["daemons"], *release["commands"]}
    scheduled = (name for name, command in (declared.get("commands") or {}).items() if (command or {}).get("schedule"))
    kinds = dict.fromkeys(current.get("daemons") or (), "daemons") | dict.fromkeys(scheduled, "commands")
    if SETUP_KEY in current:  # the others have never run
        kinds = {name: kind for name, kind in kinds.items() if name in current[SETUP_KEY]}
    return {name: kind for name, kind in kinds.items() if name not in names}


def describe_orphans(project: Project, orphans: Collection[str]) -> Iterator[str]:
    """Yield why the services are not part of this deployment."""
    removed = [name for name in orphans if name not in project.inactive]
    if removed:
        yield f"no longer in {project.file}: {', '.join(removed)}"
    inactive = [name for name in orphans if name in project.inactive]
    if inactive:
        yield f"in no profile that --profile selects: {', '.join(inactive)}"


def keep_orphans(release: Data, current: Data, orphans: dict[str, str]) -> None:
    """Copy orphans into the new release unchanged, so that they are not restarted."""
    declared = current.get("role") or {}
    processes = [*release["daemons"].values(), *release["commands"].values()]
    mounted = {volume for process in processes for volume in process.get("named_volumes", ())}
    for name, kind in orphans.items():
        release[kind][name] = current[kind][name]
        release["role"][kind][name] = (declared.get(kind) or {}).get(name) or {}
        shared = set(declared.get("networks") or ()).intersection(release["role"][kind][name].get("networks") or ())
        if shared:
            release["role"]["networks"] = sorted(shared.union(release["role"].get("networks", ())))
        for volume in current[kind][name].get("named_volumes", ()):
            backup = (declared.get("backups") or {}).get(volume)
            if backup:
                release["role"].setdefault("backups", {}).setdefault(volume, backup)
            if volume in (declared.get("no-backup") or ()) and volume not in mounted:
                release["role"]["no-backup"] = sorted({volume, *release["role"].get("no-backup", ())})


def volume_conflicts(
    release: ReleaseSpec, current: ReleaseSpec, orphans: dict[str, str], existing: Collection[str] = ()
) -> Iterator[str]:
    """Yield a line for each volume that a new service would share with an orphan.

    A renamed database must not start on the volume that its former self still writes to.
    """
    release = ReleaseSpec.read(release)  # released callers pass documents
    current = ReleaseSpec.read(current)

    def with_data(service: ServiceRecord) -> set[str]:
        return {*service.named_volumes, *set(service.shipped_volumes).intersection(existing)}

    for name in release.daemons.keys() - current.daemons.keys():
        volumes = with_data(release.daemons[name])
        for orphan in orphans:
            for volume in volumes & with_data(current.services[orphan]):
                yield f"the new service `{name}` and the removed service `{orphan}` would share the volume `{volume}`"
