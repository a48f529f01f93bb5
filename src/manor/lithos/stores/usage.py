"""Observe the stores that a container's servers use, and enter them in the ledger."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping, Sequence

from manor.host.databases.detection.running import RunningServer
from manor.host.databases.engines import memory_of, servers_named
from manor.host.databases.survey import read_contents
from manor.lithos.stores.ledger import Ledger, Usage
from manor.model.volumes.stores import Store


def observe_stores(servers: Iterable[RunningServer], mounts: Mapping[str, str]) -> list[Store]:
    """Return the stores in lasting directories. `mounts` has those of the node that are mounted, with their volumes."""
    stores = []
    for server in one_process_each(servers):
        with contextlib.suppress(OSError):  # it has exited
            log = server.open_log()
            for mounted, volume in mounts.items():
                directory = server.directory_below(mounted)
                # A name that is no text cannot be reported.
                if log is not None and directory is not None and f"{directory}{log}".isprintable():
                    engine = server.engine.name
                    stores.append(Store(engine=engine, volume=volume, mounted=mounted, directory=directory, log=log))
                    break
    return stores


def one_process_each(servers: Iterable[RunningServer]) -> list[RunningServer]:
    """Return the first process of each server."""
    first: dict[object, RunningServer] = {}
    for server in servers:
        first.setdefault((server.engine.name, server.status.st_dev, server.status.st_ino), server)
    return list(first.values())


def record_usage(
    ledger: Ledger, service: str, config: str, stores: Sequence[Store], earlier: Sequence[Store] = ()
) -> tuple[Store, ...]:
    """Enter what a service uses now, and return all that it has used with this config. Raises OSError.

    `earlier` is what the same container was last seen to use.
    """
    known = ledger.services.get(service, Usage())
    engines = {store.engine for store in stores}
    others = [store for store in known.stores if known.config == config and store.engine not in engines]
    replaced = {store for store in earlier if store.engine in engines} - set(stores)
    has_switched = bool(replaced) or (known.config == config and known.has_switched)
    paths = {store.path for store in stores}
    # A renamed service has taken over its predecessor's store.
    ledger.services = {
        name: usage
        for name, usage in ledger.services.items()
        if not usage.stores or not paths.issuperset(store.path for store in usage.stores)
    }
    ledger.services[service] = Usage(config=config, stores=(*stores, *others), has_switched=has_switched)
    for store in stores:
        if memory_of(store.engine):
            _note_ignored_logs(ledger, store)
    return ledger.services[service].stores


def _note_ignored_logs(ledger: Ledger, store: Store) -> None:
    """Remember the logs beside a running server that it does not write. They are outdated, whatever they hold."""
    contents = read_contents(store.mounted, store.directory, servers_named(store.engine))
    logs = {content.log: content.fingerprint for content in contents if content.log}
    in_use = logs.pop(store.log, None)
    ledger.unused = [fingerprint for fingerprint in ledger.unused if fingerprint != in_use]
    ledger.mark_unused(logs.values())
