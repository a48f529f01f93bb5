"""Decide whether a container needs a trial run when it starts, and for which data. It blocks, and raises OSError."""

from __future__ import annotations

import hashlib
import os
import posixpath
from collections.abc import Iterator, Sequence
from pathlib import Path

from manor.host.databases.detection.commands import Command
from manor.host.lithos_files.container import DataVolume, Persistent
from manor.host.lithos_files.state import Record
from manor.lithos.instance.database_claims import describe_writer
from manor.lithos.stores.ledger import Expected, Ledger, Trial, Usage
from manor.lithos.stores.trial import find_data, is_within, open_trial
from manor.lithos.validation.results import HostPath, Instance
from manor.model.network.service_map import ServiceMap
from manor.model.volumes.stores import Store, Succession


def config_digest(record: Record) -> str:
    """Return a digest of the container's entry, which changes with its image, command, variables and mounts."""
    return hashlib.sha256(record.config.encode()).hexdigest()[:32]


def plan_trial(ledger: Ledger, services: ServiceMap, service: str, instance: Instance, record: Record) -> Trial | None:
    """Return the trial of a service's container, or None if its config is unchanged or no old store has data."""
    succession = services.successions.get(f"{instance.name.sandbox}/{service}", Succession())
    usage = ledger.services.get(service, Usage())
    config = config_digest(record)
    elsewhere = {node: stores for node, stores in succession.stores.items() if node != services.node}
    is_unchanged = usage.config == config and not usage.has_switched
    if not elsewhere and (is_unchanged or not ledger.services):
        return None
    mounts = _writable_directories(instance)
    expected = list(_expected_elsewhere(ledger, elsewhere, mounts))
    if not expected:
        removed = _removed_services(ledger, services, instance.name.sandbox, service)
        stores = usage.stores or _inherited_stores(ledger, succession.predecessors, removed, mounts)
        contents = {store: find_data(store, ledger.unused) for store in stores}
        expected = [Expected(store=store, content=content) for store, content in contents.items() if content]
    if not expected:
        return None
    has_moved = bool(elsewhere) and not succession.predecessors
    was_server = (bool(usage.stores) or has_moved) and not usage.serverless
    holds = usage.serverless != config and (was_server or _has_server_program(instance, record, expected))
    return open_trial(expected, mounts, ledger.unused, holds=holds)


def _expected_elsewhere(
    ledger: Ledger, elsewhere: dict[str, tuple[Store, ...]], mounts: Sequence[HostPath]
) -> Iterator[Expected]:
    """Yield the stores that were last used on other nodes. Each counts as having data, unless it has moved here."""
    for node, stores in elsewhere.items():
        for store in stores:
            is_here = store.is_on_volume and _is_plain(store) and is_within(store, mounts)
            if not is_here or not os.path.isdir(store.mounted):
                yield Expected(store=store, node=node)
            elif (content := find_data(store, ledger.unused)) is not None:
                yield Expected(store=store, content=content)


def _is_plain(store: Store) -> bool:
    """Return whether a store from the service map has no `..`. Its writer is less privileged than lithos."""
    return ".." not in f"{store.mounted}/{store.directory}".split("/") and not posixpath.isabs(store.directory)


def _removed_services(ledger: Ledger, services: ServiceMap, sandbox: str, starting: str) -> set[str]:
    """Return the services in the ledger that the service map has dropped, if it lists the starting one."""
    listed = {name.partition("/")[2] for name, service in services.services.items() if service.sandbox == sandbox}
    return ledger.services.keys() - listed if starting in listed else set()


def _inherited_stores(
    ledger: Ledger, predecessors: Sequence[str], removed: set[str], mounts: Sequence[HostPath]
) -> tuple[Store, ...]:
    """Return the stores of the services that a new one replaces, and those of removed ones that it mounts."""
    return tuple(
        store
        for name, usage in ledger.services.items()
        for store in usage.stores
        if name in predecessors or (name in removed and is_within(store, mounts))
    )


def _has_server_program(instance: Instance, record: Record, expected: Sequence[Expected]) -> bool:
    command = Command([instance.container.executable], dict(instance.environ), instance.container.workdir)
    programs = describe_writer(instance, Path(record.image), command).programs
    return any(old.store.engine in programs for old in expected)


def _writable_directories(instance: Instance) -> list[HostPath]:
    directories = []
    for planned in instance.volumes:
        volume = planned.volume
        if planned.host is None:
            continue
        if isinstance(volume, Persistent):
            directories.append(HostPath(base=os.path.realpath(planned.host.base), beneath=planned.host.beneath))
        elif isinstance(volume, DataVolume) and not volume.read_only:
            directories.append(HostPath(base=os.path.realpath(planned.host.path), beneath=volume.subpath or ""))
    return directories
