"""Check that the services of a volume work after an operation."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from manor.config.errors import ManorError
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.lookup import fetch_inventory, find_volume
from manor.data.volume_operations.usage import require_used
from manor.deploy.client.snapshot import ClusterView
from manor.deploy.deployment.execute.verifier import verify_services
from manor.model.views.migrations import describe_pending
from manor.model.views.volumes import VolumeInfo
from manor.model.volumes.operation import Operation


def verify_operation(access: VolumeAccess, operation: Operation, *, accepts_doubt: bool = False) -> None:
    """Wait for the services of an operation's volumes, and check that they use the data. Raises ManorError."""
    volumes = fetch_inventory(access).volumes
    services = {service for key in operation.volumes if key in volumes for service in volumes[key].users}
    if operation.switch is not None:
        services.update(daemons_of(access, operation.switch.role))
    # The data of a switch belongs to its release, so it lacks no migration.
    with _advising_on_migrations(access, operation.volumes if operation.switch is None else []):
        verify_services(access.agent, sorted(services), access.say)
    require_used(access, operation.steps, accepts_doubt=accepts_doubt)


def daemons_of(access: VolumeAccess, role: str) -> list[str]:
    """Return a role's daemons, as `ROLE/DAEMON`. Raises ManorError."""
    return sorted({f"{role}/{name}" for slot in access.schedule().slots_of(role).values() for name in slot.daemons})


def verify_volume(access: VolumeAccess, key: str) -> None:
    """Wait for a volume's services, except those that need another volume which is still lost. Raises ManorError."""
    inventory = fetch_inventory(access)
    services = set(find_volume(inventory, key).users)
    for other in inventory.volumes.values():
        waiting = services.intersection(other.users)
        if other.lost and other.name != key and waiting:
            access.warn(f"{', '.join(sorted(waiting))} still waits for {other.name}, which is lost")
            services -= waiting
    with _advising_on_migrations(access, [key]):
        verify_services(access.agent, sorted(services), access.say)


@contextlib.contextmanager
def _advising_on_migrations(access: VolumeAccess, keys: list[str]) -> Iterator[None]:
    """If the data may lack a migration, add that to the error of a service."""
    advice = describe_pending(access.schedule(), keys)
    try:
        yield
    except ManorError as error:
        if advice:
            raise ManorError(f"{error}{advice}") from error
        raise


def warn_unless_ready(access: VolumeAccess, services: list[str]) -> None:
    """Wait for the services of a command that has failed for another reason."""
    try:
        verify_services(access.agent, services, access.say, must_serve=False)
    except ManorError as error:
        access.warn(str(error))


def working_services(access: VolumeAccess, *volumes: VolumeInfo) -> list[str]:
    """Return the volumes' services, without those that have an instance down."""
    view = ClusterView.fetch(access.agent)
    return [service for volume in volumes for service in volume.users if not _is_failing(view, service)]


def _is_failing(view: ClusterView, qualified_name: str) -> bool:
    project, _, name = qualified_name.partition("/")
    service = view.services(project).get(name) if project in view.projects else None
    return service is not None and any(not instance.is_up for instance in service.instances)
