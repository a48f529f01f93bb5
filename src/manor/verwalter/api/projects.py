"""Handlers of `/v1/projects`, and of the history of releases."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from manor.config.errors import ManorError
from manor.http.errors import HttpProblem
from manor.http.message import Request
from manor.image_delivery.releases import Releases
from manor.model.release import ReleaseSpec
from manor.model.responses import CertificateInfo, NodeInfo
from manor.model.schedule_parts import Schedule
from manor.model.views.announcements import Announcement, list_announcements
from manor.model.views.events import ReleaseEvent
from manor.model.views.listings import describe_roles
from manor.model.views.overview import Project, ProjectSummary, describe_project, list_projects, project_names
from manor.model.views.releases import ReleaseInfo, list_releases
from manor.model.views.services import ClusterServices
from manor.verwalter.api.forwarding import Forwarding, call
from manor.verwalter.release_log import Entry, ReleaseLog

_ANNOUNCED_FOR_MS: Final = 86_400_000


class ProjectHandlers:
    def __init__(
        self,
        forwarding: Forwarding,
        schedule: Callable[[], Schedule],
        nodes: Callable[[], Mapping[str, NodeInfo]],
        certificates: Callable[[], list[CertificateInfo]],
        releases: Releases | None,
        log: ReleaseLog | None = None,
        runtime: Callable[[], Mapping[str, Any]] = dict,
    ) -> None:
        self._log = log
        self._runtime = runtime
        self._forwarding, self._schedule, self._nodes = forwarding, schedule, nodes
        self._certificates, self._releases = certificates, releases

    def projects(self, _request: Request) -> dict[str, ProjectSummary]:
        """List the projects. This needs no node reports, so it is never forwarded to the leader."""
        return list_projects(self._schedule(), self._certificates())

    async def project(self, request: Request) -> Any:
        describe = partial(self._describe, request.parameters["project"])
        return await call(self._forwarding.with_leader_view(describe), request)

    async def _describe(self, name: str) -> Project:
        schedule = self._schedule()
        if name not in (names := project_names(schedule)):
            raise HttpProblem(404, f"no Compose project `{name}` is deployed; there are {', '.join(names) or 'none'}")
        cluster = ClusterServices(schedule, self._nodes())
        return await asyncio.to_thread(self._with_releases, name, cluster, self._certificates())

    def _with_releases(self, name: str, cluster: ClusterServices, certificates: list[CertificateInfo]) -> Project:
        origins = {}
        release = ReleaseSpec()
        if self._releases is not None:
            origins = self._releases.origins(name)
            with contextlib.suppress(ManorError, OSError):  # a node that has just joined lacks it
                release = ReleaseSpec.read(self._releases.metadata(name, cluster.project(name).version or ""))
        return describe_project(name, cluster, certificates, origins, release, self._events(name), self._metadata(name))

    def releases(self, request: Request) -> list[ReleaseInfo]:
        """List the releases of a role, whether it is a Compose project or a native one. Blocks."""
        name = request.parameters["role"]
        schedule = self._schedule()
        role = describe_roles(schedule, {}, ()).get(name)
        if role is None:
            raise HttpProblem(404, f"`{name}` is not deployed")
        origins = {} if self._releases is None else self._releases.origins(name)
        return list_releases(role, schedule.state_of(name), origins, self._events(name), self._metadata(name))

    def announcements(self, _request: Request) -> list[Announcement]:
        """Return the announcements of the last day, oldest first."""
        schedule = self._schedule()
        since = time.time() * 1000 - _ANNOUNCED_FOR_MS
        found = []
        for name in schedule.roles:
            if (events := self._events(name)) and events[-1].at >= since:
                found += list_announcements(name, events, schedule.state_of(name))
        return sorted((entry for entry in found if entry.at >= since), key=lambda entry: entry.at)

    def release_log(self, request: Request) -> list[Entry]:
        """Return the release log for a peer, or an empty list if the peer's log has the same digest."""
        return [] if self._log is None or request.query.get("unless") == self._log.digest() else self._log.entries()

    def _events(self, name: str) -> list[ReleaseEvent]:
        return [] if self._log is None else self._log.events(name)

    def _metadata(self, name: str) -> Mapping[str, object]:
        releases = self._runtime().get(name)
        return releases if isinstance(releases, Mapping) else {}
