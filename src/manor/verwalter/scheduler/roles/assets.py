"""Tell the nodes whose assets to keep, and find those that an update has to wait for."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from msgspec.structs import replace

from manor.model.ingress.assets import AssetSource, parse_assets, protection_digest, sources_digest
from manor.model.role_state import RevertingUpdate, Slot
from manor.model.rules.handover import routes_in_slot
from manor.model.rules.role import RoleRound


def asset_sources(role: RoleRound) -> dict[str, list[AssetSource]]:
    """Return the sources of each daemon that has the setting in a running release.

    During an update, only the files that both releases may serve are kept: either may be the one that stays.
    """
    daemons = sorted({daemon for slot in role.state.slots.values() for daemon in slot.daemons})
    sources = {}
    for daemon in daemons:
        running = list(dict.fromkeys(_sources_of(role, daemon)))
        if kept := [source for source in running if all(other.may_keep(source) for other in running)]:
            sources[daemon] = kept
    return sources


def find_nodes_without_assets(role: RoleRound) -> set[str]:
    """Return the nodes that have yet to keep the files of the release that is replaced."""
    sources = asset_sources(role).items()
    digests = {f"{role.name}/{daemon}": sources_digest(found) for daemon, found in sources if len(found) > 1}
    return {
        host
        for host, node in (role.nodes.items() if digests else ())
        if node.state == "alive" and node.ingress.is_enabled and node.ingress.assets is not None
        if not digests.items() <= node.ingress.assets.items()
    }


def _sources_of(role: RoleRound, daemon: str) -> Iterator[AssetSource]:
    """Yield the daemon's source in each slot whose own release has the setting."""
    for name, slot in sorted(role.state.slots.items()):
        setup, setting = slot.daemons.get(daemon), _setting_in(role, name, daemon)
        if setup is not None and setting is not None:
            source = AssetSource(setup.image, setting, _protection_in(role, slot), role.entry(daemon, name))
            update = role.state.update
            if update is not None and name == update.shrinking and not role.is_unchanged(daemon):
                is_withdrawn = isinstance(update, RevertingUpdate) or update.rollback
                source = replace(source, fate="withdrawn" if is_withdrawn else "replaced")
            yield source


def _protection_in(role: RoleRound, slot: Slot) -> int:
    """Return the digest of all of a release's routes: another daemon's may be what hides a path of this one."""
    daemons = role.role_of(slot).daemons
    return protection_digest({name: routes_in_slot(name, daemon, slot) for name, daemon in daemons.items()})


def _setting_in(role: RoleRound, slot: str, daemon: str) -> str | None:
    record = role.release_in(slot).daemons.get(daemon)
    if record is not None and record.assets is not None:
        # A native release may use the key `assets` for its own purposes.
        with contextlib.suppress(ValueError):
            parse_assets(record.assets)
            return record.assets
    return None
