"""Orphans: services that run in the cluster but are no longer in the Compose file. They stay until removed."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from manor.deploy.compose.parser.model import Project
from manor.model.release import ReleaseSpec, ServiceRecord


def find_orphans(release: ReleaseSpec, current: ReleaseSpec) -> dict[str, str]:
    """Return the daemons and scheduled commands that only the current release has, each with its kind."""
    scheduled = (name for name, command in current.declared("commands").items() if command.get("schedule"))
    kinds = dict.fromkeys(current.daemons, "daemons") | dict.fromkeys(scheduled, "commands")
    # Of a release that `manor run` made, the other services have never run.
    if current.setup_services is not None:
        kinds = {name: kind for name, kind in kinds.items() if name in current.setup_services}
    return {name: kind for name, kind in kinds.items() if name not in release.services}


def describe_orphans(project: Project, orphans: Collection[str]) -> Iterator[str]:
    """Yield why the services are not part of this deployment."""
    removed = [name for name in orphans if name not in project.inactive]
    if removed:
        yield f"no longer in {project.file}: {', '.join(removed)}"
    inactive = [name for name in orphans if name in project.inactive]
    if inactive:
        yield f"in no profile that --profile selects: {', '.join(inactive)}"


def with_orphans(release: ReleaseSpec, current: ReleaseSpec, orphans: dict[str, str]) -> ReleaseSpec:
    """Return the release with unchanged copies of the orphans, so that they are not restarted.

    They keep their shared networks, and their volumes keep their backup settings.
    """
    role = dict(release.role or {})
    old_role = current.role or {}
    for name, kind in orphans.items():
        options = current.declared(kind).get(name, {})
        role[kind] = {**role[kind], name: options}
        if shared := set(old_role.get("networks") or ()).intersection(options.get("networks") or ()):
            role["networks"] = sorted(shared.union(role.get("networks", ())))
        for volume in current.services[name].named_volumes:
            backup = current.declared("backups").get(volume)
            if backup and volume not in role.get("backups", ()):
                role["backups"] = {**role.get("backups", {}), volume: backup}
            if volume in (old_role.get("no-backup") or ()) and volume not in release.named_volumes:
                role["no-backup"] = sorted({volume, *role.get("no-backup", ())})
    return release.with_role(**role).with_services_of(current, orphans)


def volume_conflicts(
    release: ReleaseSpec, current: ReleaseSpec, orphans: dict[str, str], existing: Collection[str] = ()
) -> Iterator[str]:
    """Yield a line for each volume that a new service would share with an orphan.

    A renamed database must not start on the volume that its former self still writes to.
    """

    def with_data(service: ServiceRecord) -> set[str]:
        return {*service.named_volumes, *set(service.shipped_volumes).intersection(existing)}

    for name in release.daemons.keys() - current.daemons.keys():
        volumes = with_data(release.daemons[name])
        for orphan in orphans:
            for volume in volumes & with_data(current.services[orphan]):
                yield f"the new service `{name}` and the removed service `{orphan}` would share the volume `{volume}`"
