"""This node's copy of what `manor env` stores. Any node reads and writes it, each time through a majority."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from manor.config.errors import ManorError
from manor.http.trust.keys import PurposeKey, PurposeKeys
from manor.model.stored_env import PROJECT_BYTES_MAX, ClusterEnv, EnvEntry, ProjectEnv, merge_envs, revise_entries
from manor.verwalter.env_file import open_env, seal_env
from manor.verwalter.replica import MergingReplica, ReplicationFailed, Transport

_log = logging.getLogger(__name__)

_TICK_S: Final = 2.0
_RETRY_S: Final = 30.0
_CLUSTER_BYTES_MAX: Final = 16 << 20  # half of what nodes can exchange, so concurrent writes still fit


class EnvTooLarge(ManorError):
    """A change would exceed the limit of a project or of the cluster."""


class EnvReplica(MergingReplica[ClusterEnv]):
    """Its methods raise ReplicationFailed."""

    subject = "variables"

    def __init__(self, path: Path, transport: Transport[ClusterEnv], keys: Callable[[], PurposeKeys]) -> None:
        self._keys = keys
        self._sealed_with: PurposeKey | None = None
        super().__init__(path, transport, ClusterEnv())

    def _merge(self, one: ClusterEnv, other: ClusterEnv) -> ClusterEnv:
        return merge_envs(one, other)

    def _encode(self, state: ClusterEnv) -> bytes:
        return seal_env(self._keys(), state)

    def _decode(self, content: bytes) -> ClusterEnv:
        return open_env(self._keys(), content)

    async def read(self, project: str) -> ProjectEnv:
        """Return a state that has every acknowledged change. No later read returns an older one."""
        before = self.state.projects.get(project, ProjectEnv())
        await self.synchronise(is_fresh=True)
        found = self.state.projects.get(project, ProjectEnv())
        if found != before:  # only a minority may have that
            await self.synchronise(is_fresh=True)
        return found

    def edit(self, project: str, entries: Sequence[EnvEntry], by: str) -> None:
        """Change this node's copy. Call `read` before, and again to store it on a majority. Raises EnvTooLarge."""
        present = self.state.projects.get(project, ProjectEnv())
        change = ClusterEnv(projects={project: revise_entries(present, entries, by, time.time_ns() // 1_000_000)})
        merged = merge_envs(self.state, change)
        live = {entry.key for entry in present.live}
        only_removes = all(entry.secret is None and entry.key in live for entry in entries)
        for owner, value, most in (
            (project, merged.projects[project], PROJECT_BYTES_MAX),
            ("all projects", merged, _CLUSTER_BYTES_MAX),
        ):
            if not only_removes and len(msgspec.json.encode(value)) > most:
                raise EnvTooLarge(f"the files of {owner} would exceed {most >> 20} MiB; see `manor env remove`")
        self.update(change)

    def follow_rotation(self) -> None:
        """Seal the file with the active cluster key, before the one that has sealed it is retired."""
        try:
            if self.state.projects and self._sealed_with != (active := self._keys().keys[0]):
                self._write(self.state)
                self._sealed_with = active
        except ReplicationFailed as error:
            _log.error("variables.not_resealed reason=%s", error)

    async def run(self) -> None:
        """While this node leads, bring new and returning nodes up to date, until cancelled."""
        asked: object = None  # a leader without any variables only has to ask each node once
        while True:
            self.follow_rotation()
            term = self.transport.term()
            cluster = term, set(self.transport.peers())
            if term is not None and (self.state.projects or cluster != asked):
                try:
                    await self.synchronise()
                    asked = cluster
                except ReplicationFailed:
                    # A read or a write reports the failure.
                    await asyncio.sleep(_RETRY_S)
            await asyncio.sleep(_TICK_S)
