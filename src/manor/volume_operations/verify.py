"""Check that the services of a volume work after an operation."""

from __future__ import annotations

import time
from typing import Final

from manor.config.errors import ManorError
from manor.deployment.services import ClusterView
from manor.deployment.verifier import verify_services
from manor.model.views.migrations import describe_pending
from manor.model.views.volumes import VolumeInfo
from manor.volume_operations.access import VolumeAccess
from manor.volume_operations.lookup import fetch_inventory, find_volume
from manor.volume_operations.usage import require_used
from manor.volumes.operation import Operation

_STAYS_UP_S: Final = 3.0


def verify_operation(access: VolumeAccess, operation: Operation) -> None:
    """Wait for the services of an operation's volumes, and check that they use the data. Raises ManorError."""
    volumes = fetch_inventory(access).volumes
    services = {service for key in operation.volumes if key in volumes for service in volumes[key].users}
    _verify_users(access, operation.volumes, services)
    require_used(access, operation.steps)


def verify_volume(access: VolumeAccess, key: str) -> None:
    """Wait for a volume's services, except those that need another volume which is still lost. Raises ManorError."""
    inventory = fetch_inventory(access)
    services = set(find_volume(inventory, key).users)
    for other in inventory.volumes.values():
        waiting = services.intersection(other.users)
        if other.lost and other.name != key and waiting:
            access.say(f"warning: {', '.join(sorted(waiting))} still waits for {other.name}, which is lost")
            services -= waiting
    _verify_users(access, [key], services)


def _verify_users(access: VolumeAccess, keys: list[str], services: set[str]) -> None:
    """Wait for the services. If the data may lack a migration, also see that they outlive their first queries."""
    advice = describe_pending(access.schedule(), keys)
    try:
        verify_services(access.agent, sorted(services), access.say)
        while advice and not _stay_up(access, services):
            verify_services(access.agent, sorted(services), access.say)  # it fails once they are in a crash loop
    except ManorError as error:
        if advice:
            raise ManorError(f"{error}{advice}") from error
        raise


def _stay_up(access: VolumeAccess, services: set[str]) -> bool:
    def observe() -> dict[tuple[str, str], tuple[int, bool]]:
        instances = ClusterView.fetch(access.agent).instances
        own = (instance for instance in instances if f"{instance.role}/{instance.daemon}" in services)
        return {(instance.node, instance.name): (instance.restarts, instance.state == "ready") for instance in own}

    before = observe()
    time.sleep(_STAYS_UP_S)
    return observe() == before and all(is_ready or not restarts for restarts, is_ready in before.values())


def warn_unless_ready(access: VolumeAccess, services: list[str]) -> None:
    """Wait for services whose failure would not be that of the command."""
    try:
        verify_services(access.agent, services, access.say, must_serve=False)
    except ManorError as error:
        access.say(f"warning: {error}")


def working_services(access: VolumeAccess, *volumes: VolumeInfo) -> list[str]:
    """Return the volumes' services, without those that have an instance down."""
    view = ClusterView.fetch(access.agent)
    return [service for volume in volumes for service in volume.users if not _is_failing(view, service)]


def _is_failing(view: ClusterView, qualified_name: str) -> bool:
    project, _, name = qualified_name.partition("/")
    service = view.services(project).get(name) if project in view.projects else None
    return service is not None and any(not instance.is_up for instance in service.instances)
