"""Make the plan that leads from a project's state to the wanted one. No I/O.

The scheduler carries out the steps. The plan gets their order from its rules, in `model/rules/`.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterator, Mapping
from pathlib import PurePosixPath

import msgspec

from manor.config.errors import ConfigError
from manor.deploy.deployment.plan.lacking_files import find_hidden_changes, find_lacking_files
from manor.deploy.deployment.plan.steps import (
    Action,
    Hazard,
    Order,
    Plan,
    ReleaseStep,
    ServiceStep,
    VolumeAction,
    VolumeStep,
    Wanted,
)
from manor.deploy.deployment.release import DeployFailed
from manor.deploy.deployment.state import ProjectState, facts_of
from manor.model.declaration import PerNode, Role
from manor.model.ingress.protection import KEEP_PROTECTION, find_lost_protection
from manor.model.ingress.routes import Route
from manor.model.release import ReleaseSpec, ServiceRecord
from manor.model.role_state import Setup, Slot
from manor.model.rules.forecast import forecast_update
from manor.model.rules.handover import routes_of_release
from manor.model.rules.one_writer import hands_over, must_stop_first, scaling_refusal
from manor.model.rules.pacing import stops_first
from manor.model.rules.releases import declared_role
from manor.model.rules.role import RoleRound, daemon_setup
from manor.model.versions import version_key
from manor.model.views.compose import compose_key
from manor.model.views.guarantees import find_guarantees
from manor.model.volumes.hazards import find_hazards, find_idle_volume_hazards
from manor.model.volumes.mounts import HOST
from manor.vagga.steps.image_config import is_image_volume


class _Contents(msgspec.Struct, frozen=True):
    """A release as the scheduler runs it."""

    role: Role
    daemons: Mapping[str, Setup]
    release: ReleaseSpec

    @property
    def commands(self) -> Mapping[str, ServiceRecord]:
        return self.release.commands

    @property
    def routes(self) -> list[Route]:
        return routes_of_release(self.role, Slot(version="", daemons=dict(self.daemons)))


def make_plan(state: ProjectState, wanted: Wanted) -> Plan:
    """Return the plan, which is empty if nothing would change. Raises DeployFailed if the leader would refuse it."""
    release = None
    services: list[ServiceStep] = []
    volumes = [VolumeStep(VolumeAction.RESTORE, volume) for volume in wanted.restored]
    if wanted.release is not None:
        settings: tuple[str, ...] = ()
        if _can_compare(state, wanted):
            running = state.release if state.version else ReleaseSpec()
            old = _read_contents(running)
            new = _read_contents(wanted.release)
            _require_volumes_together(state, old, new)
            # If the data changes too, all instances are replaced in one pause.
            ordered = _daemon_steps(state, old, new, wanted.new_logins)
            services += (msgspec.structs.replace(step, order=None) for step in ordered) if wanted.restored else ordered
            services += (ServiceStep(Action.SET_PASSWORDS, service) for service in wanted.new_logins)
            services += _job_steps(old, new, migrates=_goes_forward(state, wanted))
            volumes += _volume_steps(state, running, wanted.release)
            if running:
                settings = _changed_options(old.role, new.role, "daemons", "commands")
        release = ReleaseStep(
            replaces=state.version, rollback_to=wanted.rollback_to, settings=settings, new_logins=wanted.new_logins
        )
    services += [ServiceStep(Action.STOP, run) for run in wanted.stopped_runs]
    services += [ServiceStep(Action.RUN_JOB, job) for job in wanted.migrations]
    count_steps = list(_count_steps(state, wanted))
    done = tuple(step for step in count_steps if step.after == state.manual_counts.get(step.service))
    services += [step for step in count_steps if step not in done]
    services += _restart_steps(state, wanted.restarted)
    services += _pause_steps(state, wanted.restored)
    hazards = (*map(Hazard, wanted.hazards), *_release_hazards(state, wanted), *_sharing_hazards(state, wanted.counts))
    guarantees = []
    if state.declares_itself and (spec := wanted.release or wanted.same_release):
        guarantees = find_guarantees(spec, facts_of(state))
    return Plan(state.name, release, tuple(services), tuple(volumes), hazards, tuple(guarantees), done_services=done)


def daemon_setups(release: ReleaseSpec) -> dict[str, Setup]:
    """Return what the scheduler would start a release's daemons with, if the release declares its role."""
    return dict(_read_contents(release).daemons)


def _can_compare(state: ProjectState, wanted: Wanted) -> bool:
    """Return whether the node has shown both releases."""
    return bool(wanted.release) and (bool(state.release) or state.version is None)


def _goes_forward(state: ProjectState, wanted: Wanted) -> bool:
    if wanted.rollback_to in state.history or wanted.restored:
        return False
    return wanted.rollback_to is None or version_key(wanted.rollback_to) > version_key(state.version or "")


def _read_contents(spec: ReleaseSpec) -> _Contents:
    version = spec.runnable or ReleaseSpec()
    role = _read_role(version.role, version)
    daemons = {name: daemon_setup(process, role.daemons[name]) for name, process in version.daemons.items()}
    return _Contents(role, daemons, version)


def _read_role(declaration: object, processes: ReleaseSpec | Slot) -> Role:
    try:
        return declared_role(declaration or {}, processes.daemons, processes.commands)
    except ConfigError:
        # A newer manor has deployed the role, which must not keep this version from replacing it.
        return declared_role({}, processes.daemons, processes.commands)


def _require_volumes_together(state: ProjectState, old: _Contents, new: _Contents) -> None:
    """Raise DeployFailed if a service or job would need volumes that stay on different nodes."""
    if not state.declares_itself:
        return
    for service, volumes in _tied_to_volumes(old, new):
        keys = [f"{state.sandbox}/{volume}" for volume in sorted(volumes & state.volumes)]
        pins = {key: state.pins[key] for key in keys if key in state.pins}
        hosts = {key: pin.host for key, pin in pins.items() if not pin.is_movable}
        for first, second in itertools.pairwise(hosts):
            if hosts[first] != hosts[second]:
                raise DeployFailed(
                    f"{state.name}: `{service}` needs {first} on {hosts[first]} and {second} on {hosts[second]};"
                    f" first run `manor volumes move {second} {hosts[first]}`"
                )


def _tied_to_volumes(old: _Contents, new: _Contents) -> Iterator[tuple[str, set[str]]]:
    """Yield the services and automatic jobs that run where their volumes are, each with those volumes.

    A job that keeps its volumes is left out: that it cannot run already must not block a fix for something else.
    """
    for name, setup in sorted(new.daemons.items()):
        if not isinstance(new.role.daemons[name].instances, PerNode):
            yield name, {*setup.volumes, *setup.shipped_volumes}
    for name, process in sorted(new.commands.items()):
        job = new.role.commands[name]
        is_same = name in old.commands and _mounted_by(old.commands[name]) == _mounted_by(process)
        if (job.schedule or job.before_deploy) and job.on == "one" and not is_same:
            yield name, _mounted_by(process)


def _mounted_by(process: ServiceRecord) -> set[str]:
    return {*process.named_volumes, *process.shipped_volumes}


def _daemon_steps(
    state: ProjectState, old: _Contents, new: _Contents, new_logins: Collection[str]
) -> Iterator[ServiceStep]:
    update = _forecast(state, old, new, new_logins)
    kept = old.daemons.keys() & new.daemons.keys()
    replaced = new.release.with_dependents(
        name
        for name in kept
        if old.daemons[name] != new.daemons[name]
        or old.role.daemons[name].placement != new.role.daemons[name].placement
    )
    for name in sorted({*old.daemons, *new.daemons}):
        if name in replaced and name in kept:
            if state.manual_counts.get(name) == 0:
                yield ServiceStep(Action.UPDATE_STOPPED, name)
            else:
                yield ServiceStep(Action.REPLACE, name, _update_order(state, update, name))
        if name in kept:
            yield from _setting_steps(state, old, new, name)
        else:
            action = Action.ADD if name in new.daemons else Action.REMOVE
            yield ServiceStep(action, name, Order.STOP_FIRST if hands_over(update, name) else None)


def _setting_steps(state: ProjectState, old: _Contents, new: _Contents, name: str) -> Iterator[ServiceStep]:
    before = old.role.daemons[name]
    after = new.role.daemons[name]
    manual_count = state.manual_counts.get(name)
    covered = ["placement", "variables", "resources", "volumes"]
    if before.instances != after.instances and isinstance(before.instances, int) and isinstance(after.instances, int):
        covered.append("instances")
        if manual_count is None:
            yield ServiceStep(Action.SCALE, name, before=before.instances, after=after.instances)
        else:
            yield ServiceStep(Action.KEEP_COUNT, name, before=manual_count, after=after.instances)
    options = _changed_options(before, after, *covered)
    if state.release.project is not None:
        options = tuple(map(compose_key, options))
    if options:
        yield ServiceStep(Action.CONFIGURE, name, options=options)


def _job_steps(old: _Contents, new: _Contents, *, migrates: bool) -> Iterator[ServiceStep]:
    for name in sorted({*old.commands, *new.commands}):
        if name not in old.commands:
            yield ServiceStep(Action.ADD_JOB, name)
        elif name not in new.commands:
            yield ServiceStep(Action.REMOVE_JOB, name)
        elif old.commands[name] != new.commands[name] or old.role.commands[name] != new.role.commands[name]:
            yield ServiceStep(Action.UPDATE_JOB, name)
    for step in new.role.steps:
        if step.run is not None and migrates:
            yield ServiceStep(Action.RUN_JOB, step.run)


def _changed_options(old: msgspec.Struct, new: msgspec.Struct, *ignored: str) -> tuple[str, ...]:
    names = [name for name in old.__struct_fields__ if name not in ignored and getattr(old, name) != getattr(new, name)]
    return tuple(name.strip("_").replace("_", "-") for name in names)


def _forecast(state: ProjectState, old: _Contents, new: _Contents, new_logins: Collection[str] = ()) -> RoleRound:
    """Return the project as the scheduler will see it during the update, or the restart if `new` is `old`."""
    return forecast_update(
        state.sandbox or state.name,
        msgspec.structs.replace(new.role, daemons=old.role.daemons | new.role.daemons),
        Slot(version="old", daemons=dict(old.daemons)),
        Slot(version="old" if new is old else "new", daemons=dict(new.daemons)),
        {"old": old.release, "new": new.release},
        state.pins,
        state.databases,
        state.listening,
        new_logins,
    )


def _update_order(state: ProjectState, update: RoleRound, service: str) -> Order | None:
    if not state.declares_itself:
        return Order.STOP_FIRST if must_stop_first(update, service) else None
    return Order.STOP_FIRST if stops_first(update, service) else Order.OVERLAP


def _count_steps(state: ProjectState, wanted: Wanted) -> Iterator[ServiceStep]:
    for service, count in wanted.counts.items():
        database = state.databases.get(service)
        # A host path is not shared, because each node has its own.
        is_shared = database is not None and not database.startswith("/")
        if is_shared and (count or 0) > 1:
            raise DeployFailed(f"{state.name}: {scaling_refusal(service, state.databases[service])}")
        manual_count = state.manual_counts.get(service)
        instances = state.instances.get(service, 0)
        if count is None:
            action = Action.START if manual_count == 0 else Action.RESET_COUNT
        elif count == 0:
            action = Action.SCALE if wanted.scales else Action.STOP
        elif count == instances:
            action = Action.HOLD_COUNT
        else:
            action = Action.SCALE
        yield ServiceStep(action, service, before=instances, after=count, sets_count=True)


def _running_setups(state: ProjectState) -> Mapping[str, Setup]:
    return {} if state.slot is None else state.slot.daemons


def _restart_steps(state: ProjectState, services: tuple[str, ...]) -> Iterator[ServiceStep]:
    """Yield a step for each service, and for those that the scheduler replaces with it, which need no restart."""
    along = {other for service in services for other in state.release.with_dependents([service])[1:]}
    yield from (_restart_step(state, service) for service in services if service not in along)
    for service in sorted(along):
        if state.instances.get(service):
            yield msgspec.structs.replace(_restart_step(state, service), action=Action.REPLACE)


def _restart_step(state: ProjectState, service: str) -> ServiceStep:
    if state.slot is None or service not in state.slot.daemons:
        return ServiceStep(Action.RESTART, service)
    role = _read_role(state.slot.declaration, state.slot)
    running = _Contents(role, state.slot.daemons, _read_contents(state.release).release)
    return ServiceStep(Action.RESTART, service, _update_order(state, _forecast(state, running, running), service))


def _pause_steps(state: ProjectState, restored: tuple[str, ...]) -> Iterator[ServiceStep]:
    for service, setup in sorted(_running_setups(state).items()):
        if state.instances.get(service) and {*setup.volumes, *setup.shipped_volumes}.intersection(restored):
            yield ServiceStep(Action.PAUSE, service)


def _volume_steps(state: ProjectState, old: ReleaseSpec, new: ReleaseSpec) -> Iterator[VolumeStep]:
    before = _mounted_volumes(state, old)
    after = _mounted_volumes(state, new)
    for volume in sorted(after - before):
        yield VolumeStep(VolumeAction.MOUNT if volume in state.volumes else VolumeAction.CREATE, volume)
    for volume in sorted((before - after) & state.volumes):
        yield VolumeStep(VolumeAction.UNMOUNT, volume)


def _mounted_volumes(state: ProjectState, release: ReleaseSpec) -> set[str]:
    mounted: set[str] = set()
    for mounts in release.service_mounts.values():
        unwritten = mounts.shipped - state.volumes
        mounted |= mounts.volumes - unwritten
    return mounted


def _release_hazards(state: ProjectState, wanted: Wanted) -> Iterator[Hazard]:
    # Without another release, the mounts stay as they are.
    if wanted.release is None:
        return
    if not _can_compare(state, wanted):
        if state.volumes and not wanted.leader_checks:
            hidden = state.version if wanted.release else wanted.rollback_to
            remedy = "try a deployer's token, or see `manor status`"
            yield Hazard(f"the node does not show the release {hidden}, so its volumes are unchecked; {remedy}")
        return
    is_rollback = wanted.rollback_to is not None
    old = state.release.service_mounts
    new = wanted.release.service_mounts
    for hazard in find_hazards(state.sandbox, old, new, state.volumes, is_rollback=is_rollback, orphans=wanted.orphans):
        # A volume that returns to this release's time has no later data to hide.
        if hazard.volume in wanted.restored:
            continue
        if not hazard.is_waived_by(wanted.may_start_empty) and not hazard.is_mistaken(state.without_data, state.stores):
            yield Hazard(hazard.message, hazard.service, hazard.volume)
    yield from _shared_database_hazards(wanted.release)
    if state.declares_itself:
        routes = (_read_contents(release).routes for release in (state.release, wanted.release))
        remedy = KEEP_PROTECTION if is_rollback else "unless it is to be public, put that back in its route"
        yield from (Hazard(f"{lost}; {remedy}") for lost in find_lost_protection(*routes))
    if state.declares_itself and not is_rollback:
        for hazard in find_idle_volume_hazards(old, new, state.volumes):
            if not hazard.is_waived_by(wanted.may_start_empty):
                yield Hazard(hazard.message, hazard.service, hazard.volume)
    if state.version and not is_rollback:
        yield from find_lacking_files(state.release, wanted.release, state.volumes)
        yield from find_hidden_changes(state.release, wanted.release)


def _shared_database_hazards(release: ReleaseSpec) -> Iterator[Hazard]:
    """Yield a hazard for each service whose database server would wait for that of another service."""
    owners: dict[PurePosixPath, str] = {}
    for service, mounts in sorted(release.service_mounts.items()):
        for source in filter(None, map(mounts.source_at, mounts.databases)):
            volume = source.parts[0]
            if volume != HOST and mounts.may_write(volume) and owners.setdefault(source, service) != service:
                consequence = f"`{owners[source]}` and `{service}` would open one database, so only one could start"
                yield Hazard(f"{consequence}; give one of them another volume than `{volume}`", service, volume)


def _sharing_hazards(state: ProjectState, counts: Mapping[str, int | None]) -> Iterator[Hazard]:
    """Yield a hazard for each VOLUME of an image that new instances would share. In Docker each has its own."""
    for service, setup in _running_setups(state).items():
        count = counts.get(service) or 0
        declared = _read_role(state.slot.declaration, state.slot).daemons[service].instances if state.slot else 1
        if count <= max(1, state.instances.get(service, 0), declared if isinstance(declared, int) else 1):
            continue
        for volume in setup.volumes:
            if is_image_volume(volume, service):
                consequence = f"{count} instances of `{service}` would share the volume `{volume}`, its image's VOLUME"
                remedy = f"to give each one of its own, deploy with `scale: {count}` in the file"
                yield Hazard(f"{consequence}; {remedy}", service, volume)
