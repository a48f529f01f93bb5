"""Name a service's instances as Docker does: by their host names, and as `PROJECT-SERVICE-N`. No I/O.

A single instance is not numbered here. Nodes lead its name to the service's virtual IP, which outlasts an update.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Mapping

from msgspec.structs import replace

from manor.model.network.allocation import routable_ipv4
from manor.model.network.service_map import Backend, Service, container_name
from manor.model.reports import Instance


def with_instance_names(
    name: str,
    service: Service,
    previous: Service | None,
    placed: Mapping[str, Mapping[str, range]],
    reports: Mapping[str, Mapping[str, Instance] | None],
) -> Service:
    """Return the service with the `names` of its backends. A node that has not reported keeps the previous ones.

    Args:
        placed: the indexes of the instances, by node and entry.
    """
    replicas = Counter[str]()
    for by_entry in placed.values():
        replicas.update({entry: len(indexes) for entry, indexes in by_entry.items()})
    has_replicas = max(replicas.values(), default=0) > 1
    numbers = itertools.count(1)
    backends = {}
    for node, backend in sorted(service.backends.items()):
        entries = sorted(placed.get(node, {}).items())
        numbered = {next(numbers): f"{service.sandbox}/{entry}.{i}" for entry, indexes in entries for i in indexes}
        instances = reports.get(node)
        if instances is None:
            names = previous.backends.get(node, Backend()).names if previous else {}
        else:
            names = _host_names(service.sandbox, backend, [*numbered.values()], instances)
            for number, instance in numbered.items():
                if has_replicas or number > 1:
                    names[container_name(name, number)] = _address(instances.get(instance))
        backends[node] = replace(backend, names=names)
    return replace(service, backends=backends)


def _host_names(
    sandbox: str, backend: Backend, current: list[str], instances: Mapping[str, Instance]
) -> dict[str, str | None]:
    entries = {f"{sandbox}/{entry}" for entry in backend.draining}
    draining = [name for name in instances if name.rpartition(".")[0] in entries] if entries else []
    reported = (instances[name] for name in (*draining, *current) if name in instances)
    return {instance.hostname: _address(instance) for instance in reported if isinstance(instance.hostname, str)}


def _address(instance: Instance | None) -> str | None:
    return routable_ipv4(instance.overlay_address) if instance else None
