"""Check the pool's health on three nodes, and keep the firewall in place on all: another program may flush it."""

from __future__ import annotations

import time
from typing import Final

import msgspec

from manor.config.errors import ManorError
from manor.host.ceph.firewall import apply_firewall
from manor.host.ceph.health import StallWatch, judge_pool
from manor.host.ceph.pool import Pool
from manor.host.ceph.programs import StorageError
from manor.host.journal import log
from manor.model.volumes.replication import PoolHealth

_OBSERVE_EVERY_S: Final = 10.0
# A degraded pool is observed more often, because a failover may be waiting for it.
_OBSERVE_DEGRADED_EVERY_S: Final = 4.0
_FIREWALL_EVERY_S: Final = 60.0


class Observer:
    def __init__(self, pool: Pool) -> None:
        self.health: PoolHealth | None = None
        self._pool = pool
        self._config = pool.config
        server = pool.config.servers.get(pool.config.node)
        self._server_id = "" if server is None else server.id
        self._stalls = StallWatch(self._server_id)
        self._scrubbed: set[str] = set()

    def run(self) -> None:
        is_reporting = self._config.node in self._config.observers
        while True:
            try:
                health = self._check_own() if self._config.servers else self._check_external()
            except (ManorError, OSError, msgspec.ValidationError) as error:
                health = PoolHealth(error=str(error))
                # Placement groups cannot peer without the monitors, so this time does not count as a stall.
                self._stalls.reset()
            self.health = health if is_reporting else None
            time.sleep(self._pause_s())

    def _pause_s(self) -> float:
        if self.health is None:
            return _FIREWALL_EVERY_S
        return _OBSERVE_EVERY_S if self.health.is_clean else _OBSERVE_DEGRADED_EVERY_S

    def _check_own(self) -> PoolHealth | None:
        apply_firewall(self._config)
        if self._config.node not in self._config.servers:
            return None
        seen = self._pool.observe()
        if (osd := self._stalls.stuck_osd(seen, time.monotonic())) is not None:
            log.warning("a placement group is stuck, so osd.%d peers again", osd)
            # The OSD keeps running, and rejoins at once.
            self._pool.monitor("osd down", ids=[str(osd)])
        self._scrub_once(seen.repairable_groups(self._server_id))
        return judge_pool(self._config, seen)

    def _scrub_once(self, groups: set[str]) -> None:
        """Scrub each of these placement groups once.

        After a bad disk was replaced, they would count as damaged until Ceph's next scrub, days later.
        """
        for group in sorted(groups - self._scrubbed):
            log.warning("placement group %s had a damaged copy, so it is scrubbed again", group)
            try:
                self._pool.scrub(group)
            except StorageError as error:
                log.error("%s", error)
        self._scrubbed = groups

    def _check_external(self) -> PoolHealth:
        seen = self._pool.observe()
        apply_firewall(self._config, seen.addresses)
        return judge_pool(self._config, seen)
