"""Validate a Compose project for a local run, build its images with vagga, and plan one container per service."""

from __future__ import annotations

import asyncio
import contextlib
import graphlib
import hashlib
import os
import signal
import sys
import tempfile
import time
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from manor.config.dialect import VAGGA
from manor.config.errors import ManorError
from manor.config.findings import print_line, warning_line
from manor.config.loader import load
from manor.deploy.compose.build_access import build_credentials
from manor.deploy.compose.compiler import SERVICES_MAX
from manor.deploy.compose.container import extension_command, image_overrides
from manor.deploy.compose.current_tags import CurrentTags
from manor.deploy.compose.hooks import pre_stop_timeout_s, read_hooks
from manor.deploy.compose.image_choice import KnownImages, choose_images
from manor.deploy.compose.images import base_containers, label_containers, project_root
from manor.deploy.compose.keys import Treatment, keys_treated
from manor.deploy.compose.local import channel
from manor.deploy.compose.local.background import BackgroundRun, follow_file
from manor.deploy.compose.local.network import (
    NAME_SERVER,
    Namespaces,
    assign_addresses,
    publish_ports,
    resolver_files,
    with_network,
)
from manor.deploy.compose.local.resolvers import Member, member_reach, network_member
from manor.deploy.compose.local.supervisor import COMPLETED, HEALTHY, HealthCheck, Hooks, Process, Supervisor
from manor.deploy.compose.local.updates import (
    Connection,
    Inventory,
    PlannedService,
    Removal,
    UpdatableSupervisor,
    connect,
    listen,
)
from manor.deploy.compose.local.volumes import LocalMounts, volume_directory
from manor.deploy.compose.network_mode import network_owner
from manor.deploy.compose.parser.model import Diagnostics, Project
from manor.deploy.compose.parser.readers import suggest
from manor.deploy.compose.process import default_hostname, hostname, restart_policy, sysctls
from manor.deploy.compose.service import Service, Target
from manor.deploy.compose.support import check_keys
from manor.deploy.compose.yaml_output import dump
from manor.host.container.plan import USUAL_CAPABILITIES, capability_mask
from manor.host.kernel.files import remove_tree
from manor.host.kernel.sysctls import sysctl_path
from manor.vagga.build.build_order import BuildOptions, build
from manor.vagga.build.cache_keys import RecipeStep
from manor.vagga.build.garbage_collection import ALL_IDS, remove_paths, widest_maps
from manor.vagga.build.image_lookup import Images
from manor.vagga.build.user_namespace import run_in_user_namespace
from manor.vagga.builder_choice import BuilderKind
from manor.vagga.errors import use_labels
from manor.vagga.id_ranges import maps_for
from manor.vagga.image_store.location import create_compose_store, find_store
from manor.vagga.image_store.runtime_config import RuntimeConfig
from manor.vagga.image_store.store import Image, locked
from manor.vagga.project.config import IMAGE_COMMAND, Command
from manor.vagga.run.planner import Planner
from manor.vagga.session import Flags, Session
from manor.vagga.steps.image_config import resolve_user
from manor.vagga.steps.image_overrides import ImageConfig
from manor.vagga.warm_start.runner import lock_in_use

if TYPE_CHECKING:
    from manor.vagga.warm_start.runner import CommandPlan

NOT_ENFORCED: Final = tuple(keys_treated(Treatment.CLUSTER_ONLY))


def run_project(
    project: Project,
    names: Sequence[str],
    diagnostics: Diagnostics,
    *,
    pull: bool = False,
    keep_tags: bool = False,
    builder: BuilderKind | None = None,
    background: BackgroundRun | None = None,
    recreate: Collection[str] = (),
) -> int:
    """Run the named services with their dependencies, or all, and return the exit status. Changes directory.

    If the `background` run is alive, only its outdated services and those in `recreate` are replaced, after the build.
    """
    with contextlib.ExitStack() as held:
        earlier = background if background is not None and background.is_running() else None
        connection = connect(earlier, held) if earlier else None
        if earlier and not connection and names:
            names = [*names, *(name for name in earlier.live_services() if name in project.spec.services)]
        tags = CurrentTags(project_root(project))
        known = KnownImages(built=_last_built(project), refresh=pull, pull_problem=tags.pull_problem)
        project = choose_images(project, known, diagnostics)
        services = _select(project, names, diagnostics)
        selected = {service.name for service in services}
        hooks = {service.name: _hooks(service) for service in services}
        if earlier is None:
            held.enter_context(_exclusive(project.name))
        if connection:
            running = connection.inventory
            scratch = connection.scratch
        else:
            running = Inventory()
            scratch = Path(held.enter_context(tempfile.TemporaryDirectory(prefix="manor-up-")))
        members = {
            name: planned.member for name, planned in running.services.items() if _may_stay(name, project, names)
        }
        members |= {service.name: network_member(service) for service in services}
        added = Inventory(addresses=assign_addresses(services, running.addresses))
        images, containers = _load_images(project, services, None if pull or keep_tags else tags)
        mounts = {
            service.name: LocalMounts(
                service, images.project, scratch, _generated_files(service, members, added.addresses)
            )
            for service in services
        }
        ports = [] if earlier else [port for service in services for port in publish_ports(service)]
        diagnostics.raise_errors()
        _flush_warnings(diagnostics)

        build_credentials(project).export()
        built = _build(images, containers, BuildOptions(refresh_before=time.time() * pull, builder=builder))
        fingerprints = {
            service.name: _fingerprint(service, built[service.name], mounts[service.name]) for service in services
        }
        if earlier and connection:
            services = _outdated(services, fingerprints, running, earlier.live_services(), recreate)
        for service in services:
            name = service.name
            processes = list(_plan(service, images, built[name], mounts[name], selected, hooks[name]))
            hosts_file = mounts[name].files["/etc/hosts"]
            added.services[name] = PlannedService(
                fingerprints[name], members[name], hosts_file, processes, files=mounts[name].written
            )
        diagnostics.raise_errors()

        if earlier:
            if connection:
                _require_free_ports(services, running, diagnostics)
                _stop_replaced(connection, added, members)
            else:
                _stop_whole(earlier, project)
                held.enter_context(_exclusive(project.name))
            ports = [port for service in services for port in publish_ports(service)]
            diagnostics.raise_errors()
            _flush_warnings(diagnostics)
        for port in ports:
            print(f"manor up: {port.service}:{port.target} is published on {port.address}", file=sys.stderr)
            added.services[port.service].ports.append(port)
        if earlier and connection:
            return _update(earlier, connection, added, selected)
        return _supervise(added, images, scratch, background)


def _build(images: Images, containers: dict[str, str], options: BuildOptions) -> dict[str, Image]:
    """Return each service's image. Messages name the services, as users do not know their generated containers."""
    use_labels(label_containers(containers))
    try:
        built = build(images, sorted(set(containers.values())), options)
    finally:
        use_labels({})
    return {name: built[container] for name, container in containers.items()}


def _may_stay(name: str, project: Project, named: Sequence[str]) -> bool:
    """Return whether a running service may stay: it has neither left the file nor been scaled to 0."""
    if name in project.spec.services:
        return bool(named) or project.spec.services[name].replicas != 0
    return name in project.inactive


def _outdated(
    services: Sequence[Service],
    fingerprints: dict[str, str],
    running: Inventory,
    live: Collection[str],
    recreate: Collection[str],
) -> list[Service]:
    """Return the services that are new, changed or exited, or that depend on a changed one with `restart: true`."""
    changed: set[str] = set()
    # The services are in dependency order.
    for service in (service for service in services if service.name in running.services):
        name = service.name
        follows = any(
            dependency.restart and awaited in changed for awaited, dependency in service.spec.depends_on.items()
        )
        if follows or name in recreate or running.services[name].fingerprint != fingerprints[name]:
            changed.add(name)
    return [service for service in services if service.name in changed or service.name not in live]


def _require_free_ports(services: Sequence[Service], running: Inventory, diagnostics: Diagnostics) -> None:
    """Try the ports that the run does not hold, before anything is stopped."""
    _flush_warnings(diagnostics)
    held = {port.listener.getsockname()[1] for port in running.ports}
    for service in services:
        for port in publish_ports(service, held):
            port.listener.close()
    diagnostics.raise_errors()
    # The warnings come again when the ports are opened.
    diagnostics.warnings.clear()


def _stop_replaced(connection: Connection, added: Inventory, staying: Collection[str]) -> None:
    names = [name for name in connection.inventory.services if name in added.services or name not in staying]
    for name in names:
        print(f"manor up: {'replacing' if name in staying else 'removing'} {name}", file=sys.stderr)
    if not names and not added.services:
        print("manor up: nothing has changed; --force-recreate restarts the services", file=sys.stderr)
    channel.call(connection.peer, Removal(names))


def _stop_whole(run: BackgroundRun, project: Project) -> None:
    print(f"manor up: replacing the {project.name} that runs in the background", file=sys.stderr)
    for name in run.live_services():
        if name in project.inactive:
            print(f"manor up: stopping {name}; pass its `--profile` to run it too", file=sys.stderr)
    run.stop()


def _update(run: BackgroundRun, connection: Connection, added: Inventory, selected: Collection[str]) -> int:
    with contextlib.closing(follow_file(run.messages)) as messages:
        # Skip the messages of earlier commands.
        next(messages)
        with connection.peer:
            channel.call(connection.peer, added)
        return run.await_update(selected, messages)


def _supervise(inventory: Inventory, images: Images, scratch: Path, background: BackgroundRun | None) -> int:
    def run(network: Namespaces) -> int:
        if background is None:
            return asyncio.run(Supervisor(inventory.processes, network, scratch).run())
        return asyncio.run(UpdatableSupervisor(inventory, network, scratch, background, listener).run())

    with contextlib.ExitStack() as held:
        if background is not None:
            listener = held.enter_context(listen(scratch))
            background.detach(inventory.listing(), scratch)
        try:
            return with_network(widest_maps(images), inventory.addresses, inventory.ports, run, inventory.reaches())
        finally:
            # Remove what other users wrote to the roots.
            remove_paths(images, images.store.leftovers(recent=True))


def _flush_warnings(diagnostics: Diagnostics) -> None:
    """Print the findings as warnings. A hazard is one only on a cluster."""
    for finding in diagnostics.findings:
        print_line(warning_line(finding.message, finding.remedy, at=finding.at))
    diagnostics.warnings.clear()
    diagnostics.hazards.clear()


def _fingerprint(service: Service, image: Image, mounts: LocalMounts) -> str:
    """Hash what a service's container is made from. Its image's name depends on other services, and does not count."""
    data = service.project.data["services"][service.name]
    settings = sorted(item for item in data.items() if item[0] not in ("build", "profiles", "pull_policy"))
    meta = image.meta()
    parts = (settings, service.spec.variables, network_member(service), mounts.contents, meta.identity, meta.state)
    volumes = (service.project.spec.volumes.get(mount.source) for mount in service.spec.volumes)
    devices = [volume.bind_path for volume in volumes if volume is not None]
    return hashlib.sha256(repr((parts, devices)).encode()).hexdigest()


def remove_volumes(project: Project) -> None:
    """Delete all of the project's local volumes."""
    remove_project_volumes(project.name)


def remove_project_volumes(name: str, keep: Collection[str] = ()) -> None:
    """Delete a project's local volumes, whose files may belong to subordinate ids."""

    def remove(_call_parent: object) -> None:
        directory = volume_directory(name)
        paths = [path for path in directory.iterdir() if path.name not in keep] if keep else [directory]
        for path in paths:
            remove_tree(path)

    with _exclusive(name):
        run_in_user_namespace(maps_for(ALL_IDS, ALL_IDS), remove)


@contextlib.contextmanager
def _exclusive(name: str) -> Iterator[None]:
    """Lock a project's local volumes, so that two databases never share one. Raises ManorError if they are in use."""
    directory = volume_directory(name)
    directory.mkdir(0o700, parents=True, exist_ok=True)
    with contextlib.ExitStack() as held:
        try:
            held.enter_context(locked(directory.with_name(f".{name}.lock"), wait=False))
        except BlockingIOError:
            how = " with `manor down --local`" if BackgroundRun(name).is_running() else ""
            raise ManorError(f"{name} is already running; stop it{how}, or choose another name with `-p`") from None
        yield


def _select(project: Project, names: Sequence[str], diagnostics: Diagnostics) -> list[Service]:
    """Choose and check the services, and sort them by their dependencies."""
    known = {str(name): Service(str(name), project, diagnostics) for name in project.spec.services}
    for name in (name for name in names if name not in known):
        raise ManorError(f"there is no active service `{name}`; {suggest(name, known)}")
    pending = list(names) or [
        name for name, service in known.items() if "schedule" not in service.extension and service.spec.replicas != 0
    ]
    graph: dict[str, list[str]] = {}
    while pending:
        name = pending.pop()
        if name not in graph:
            graph[name] = [dependency for dependency in known[name].spec.depends_on if dependency in known]
            pending += [*graph[name], network_owner(known[name]).name]
    if not 1 <= len(graph) <= SERVICES_MAX:
        raise ManorError(f"{len(graph)} services are selected, and 1 to {SERVICES_MAX} can run; check `--profile`")
    services = [known[name] for name in graphlib.TopologicalSorter(graph).static_order()]
    for service in services:
        check_keys(service)
        # These checks report their errors before the build.
        for check in (hostname, restart_policy, sysctls):
            check(service)
        for key in filter(service.get, NOT_ENFORCED):
            service.warn(tuple(key.split(".")), f"`{key}` applies on a cluster, but not in `manor up`")
    return services


def _last_built(project: Project) -> list[str]:
    """Return the services whose last image in this checkout came from a Dockerfile."""
    built = []
    store = find_store(project_root(project))
    for name in (name for name, spec in project.spec.services.items() if spec.build and spec.image):
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            recipe = (store / f"{project.name}-{name}-base/../recipe.json").read_bytes()
            if any(step.step == "Dockerfile" for step in msgspec.json.decode(recipe, type=list[RecipeStep])):
                built.append(name)
    return built


def _load_images(
    project: Project, services: Sequence[Service], tags: CurrentTags | None
) -> tuple[Images, dict[str, str]]:
    """Load the services' containers on top of the project's vagga.yaml. Returns each service's container too."""
    root = project_root(project)
    diagnostics = services[0].diagnostics
    target = Target(run_id=str(time.time_ns()))
    all_services = [Service(str(name), project, diagnostics, target) for name in project.spec.services]
    known_errors = len(diagnostics.errors)
    containers, names = base_containers(all_services, root)
    for service in (service for service in services if names[service.name] in containers):
        step = containers[names[service.name]].base
        if tags is not None and not isinstance(step, str):
            step.pins = sorted(tags.pins(service, step))
    if len(diagnostics.errors) > known_errors:
        diagnostics.raise_errors()
    os.chdir(root)
    create_compose_store(root)
    with tempfile.NamedTemporaryFile("w", dir=root, prefix=".manor-up-", suffix=".yaml") as file:
        file.write(dump({"containers": containers}))
        file.flush()
        images = Session(Flags(files=[os.path.basename(file.name)])).images
    for service in services:
        images.check_name(names[service.name])
    return images, {service.name: str(names[service.name]) for service in services}


def _plan(
    service: Service, images: Images, image: Image, mounts: LocalMounts, selected: set[str], hooks: Hooks
) -> Iterator[Process]:
    """Yield the service's process, after that of its `before-deploy` command."""
    state = image.meta().state
    step = dump(image_overrides(service))
    overrides = load(step.encode(), service.project.file, ImageConfig, VAGGA).value
    config = overrides.applied_to(state.image_config, state.environ)
    if not config.command():
        service.error((), f"the image of `{service.name}` has no default command; set `command`")
        return
    parameters = [(sysctl_path(name), value) for name, value in sysctls(service).items()]
    account = resolve_user(image.root, config.user)
    groups = [*account.groups]
    groups += [resolve_user(image.root, f":{name}").gid for name in overrides.groups]
    command = Command(
        container=image.name,
        run=(IMAGE_COMMAND,),
        environ=service.spec.variables,
        supplementary_gids=tuple(groups),
        volumes=mounts.prepare(image.root, config.volumes or (), images.maps(image.name), (account.uid, account.gid)),
    )

    def plan(config: RuntimeConfig) -> CommandPlan:
        planned = Planner(images, service.name, command, image_config=config, read_only=service.spec.read_only).plan()
        # The image's variables win.
        planned["weakest"] = {"HOSTNAME": _hostname(service), **planned["weakest"]}
        planned["container"].update({"group": "own", "namespaces": ("uts",), "hostname": _hostname(service)})
        planned["container"].update({"pid_1": True, "sysctls": parameters})
        if planned["container"]["capabilities"]:
            # Its network is its own.
            planned["container"]["capabilities"] |= capability_mask(["NET_RAW"])
        if any(hook.user for hook in (*hooks.post_start, *hooks.pre_stop)):
            planned["container"]["exec_root"] = USUAL_CAPABILITIES
        for path in planned["in_use"]:
            lock_in_use(path)
        return planned

    awaited = {name: dependency for name, dependency in service.spec.depends_on.items() if name in selected}
    depends_on: dict[str, str] = {name: dependency.condition for name, dependency in awaited.items()}
    optional = frozenset(name for name, dependency in awaited.items() if not dependency.required)
    if "before-deploy" in service.extension:
        try:
            before_deploy = plan(replace(config, cmd=extension_command(service.extension["before-deploy"])))
        except ValueError as error:
            service.error(("x-manor", "before-deploy"), str(error))
            return
        name = f"{service.name}:before"
        yield Process(
            name=name,
            service=network_owner(service).name,
            plan=before_deploy,
            depends_on=depends_on,
            optional=optional,
            kill_if_unhandled=True,
        )
        depends_on = {name: COMPLETED}
    grace_s = service.spec.stop_grace_period
    yield Process(
        name=service.name,
        service=network_owner(service).name,
        plan=plan(config),
        depends_on=depends_on,
        optional=optional,
        health_check=_health_check(service, config),
        restart=_restart(service),
        stop_signal=_stop_signal(service, config.stop_signal or "TERM"),
        grace_s=Process.grace_s if grace_s is None else grace_s,
        init=bool(service.spec.init),
        kill_if_unhandled=grace_s is None,
        hooks=hooks,
        root=image.root,
        sets_home="HOME" in config.variables | service.spec.variables,
    )


def _hooks(service: Service) -> Hooks:
    return Hooks(read_hooks(service, "post_start"), read_hooks(service, "pre_stop"), pre_stop_timeout_s(service))


def _health_check(service: Service, config: RuntimeConfig) -> HealthCheck | None:
    check = config.healthcheck
    if check is None or len(test := check.test or []) < 2:
        if HEALTHY in service.awaited_as:
            service.error((), f"another service waits for `{service.name}` to be healthy; add a `healthcheck`")
        return None
    shell = ["/bin/sh", "-c"] if test[0] == "CMD-SHELL" else []
    return HealthCheck(
        command=[*shell, *test[1:]],
        interval_s=check.interval_s,
        timeout_s=check.timeout_s,
        start_period_s=check.start_period_s,
        start_interval_s=check.start_interval_s,
        failures=check.failures,
    )


def _hostname(service: Service) -> str:
    return hostname(service) or default_hostname(service)


def _generated_files(service: Service, members: dict[str, Member], addresses: dict[str, str]) -> dict[str, str]:
    reach = member_reach(members[network_owner(service).name], [*members.values()], addresses, str(NAME_SERVER))
    return resolver_files(service, (), reach) | {"/etc/hostname": f"{_hostname(service)}\n"}


def _restart(service: Service) -> str:
    """Return a service's restart policy. A job never gets `always`, because it must be able to complete."""
    policy = restart_policy(service)
    return "no" if policy is None or (service.is_command and policy.condition == "always") else str(policy)


def _stop_signal(service: Service, text: str) -> int:
    for number in signal.Signals:
        if number < signal.SIGSYS and text.upper().removeprefix("SIG") in (number.name[3:], str(number.value)):
            return number
    service.error(("stop_signal",), f"the stop signal `{text}` is not supported; set `stop_signal: SIGTERM`")
    return signal.SIGTERM
