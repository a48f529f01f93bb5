"""The released `ComposeDeployment` and `Safeguard`, which kept the state of a deployment between its steps."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import cast

from msgspec.structs import replace

from manor.client.connection import Connection
from manor.compatibility.retired.compiler import NativeProject
from manor.compatibility.retired.deployment.callbacks import OnHazard, confirm_hazards
from manor.compatibility.retired.deployment.checks import require_known_options
from manor.compose.service import RouteCheck
from manor.delivery.origin import VariableSource
from manor.delivery.progress import Display
from manor.deployment.assemble.compilation import (
    Compilation,
    ComposeSource,
    compile_source,
    load_compose,
    recall_facts,
    show_source,
)
from manor.deployment.assemble.compose_project import build_release, prepare_build, with_lost_variables
from manor.deployment.assemble.image_files import ReadFiles, read_image_files
from manor.deployment.assemble.provenance import check_provenance, fetch_provenance, record_origin
from manor.deployment.findings import Review
from manor.deployment.manifest import ProjectRole
from manor.deployment.options import DeployOptions
from manor.deployment.queries import fetch_origins
from manor.deployment.release import BuiltRelease
from manor.deployment.runs.undeployed_service import deliver_undeployed
from manor.http.client import Client
from manor.model.responses import RoleInfo
from manor.model.role_state import Setup
from manor.provision.clusters import Cluster
from manor.vagga.image_store.location import create_compose_store


class ComposeDeployment:
    def __init__(self, options: DeployOptions) -> None:
        self._loaded = load_compose(DeployOptions.of(options))
        self._facts = recall_facts(self._loaded)
        self._compiled: Compilation | None = None
        self._prepared: Compilation | None = None
        self.project = self._loaded.project
        self.name = self._loaded.name
        self.root = self._loaded.root
        create_compose_store(self.root)  # which decides where the file is
        self.vagga_file = self._loaded.vagga_file
        self.native: NativeProject | None = None

    @property
    def source(self) -> ComposeSource:
        return replace(self._loaded, project=self.project)

    @property
    def restricted_to(self) -> str | None:
        return self._facts.stored.restricted_to

    @property
    def kept_orphans(self) -> list[str]:
        return self._compiled.kept_orphans if self._compiled else []

    @property
    def pinned_names(self) -> list[str]:
        return self._prepared.pinned_names if self._prepared else []

    def show(self, what: str, cluster: str) -> str:
        return show_source(self.source, what, cluster, Review(print))

    def compile(self, check_routes: RouteCheck | None = None) -> NativeProject:
        return self._keep(compile_source(self.source, self._facts, Review(print), check_routes=check_routes))

    def prepare(
        self, agent: Client | Connection, present: RoleInfo, version: str | None, display: Display
    ) -> ProjectRole:
        self._prepared = prepare_build(cast(Connection, agent), self.source, present, version, Review(display.say))
        self.native = self._keep(self._prepared)
        return self._prepared.role

    def _keep(self, compiled: Compilation) -> NativeProject:
        self._compiled = compiled
        self._facts = compiled.facts
        self.project = compiled.project
        return NativeProject.of(compiled.native)

    def release(self, role: ProjectRole, display: Display) -> BuiltRelease:
        return self.build_release(lambda: role, display)

    def build_release(
        self, build: Callable[[], ProjectRole], display: Display, read_files: ReadFiles = read_image_files
    ) -> BuiltRelease:
        review = Review(display.say)
        compiled = self._prepared or self._compiled or compile_source(self.source, self._facts, review)
        builder = SimpleNamespace(build=lambda _role, refresh: build(), read_files=read_files)
        return build_release(compiled, builder, review)

    def review_variables(self, release: BuiltRelease) -> BuiltRelease:
        return with_lost_variables(release, self.project, self._facts)


def deliver_service(
    cluster: Cluster, agent: Client, compose: ComposeDeployment, service: str, display: Display
) -> Setup:
    return deliver_undeployed(cluster, agent, compose.source, service, display)


class Safeguard:
    def __init__(
        self, reads: Connection, directory: Path, reaction: OnHazard, display: Display, env_files: Iterable[Path] = ()
    ) -> None:
        self._connection = reads
        self._reaction = reaction
        self._display = display
        self._provenance = fetch_provenance(reads, directory, (), env_files)
        self.unconfirmed: list[str] = []

    def check_roles(self, names: Iterable[str]) -> None:
        self._check(names)

    def check_project(self, project: NativeProject, *, is_named: bool, compose_file: str | None = None) -> None:
        self._record(compose_file=compose_file)
        self._check([project.name], volumes=project.volumes, is_named=is_named)

    def record_variables(self, sources: list[VariableSource]) -> None:
        self._record(variables=sources)

    def check_releases(self, releases: Iterable[BuiltRelease]) -> list[BuiltRelease]:
        checked = []
        for release in releases:
            require_known_options(self._connection, release.spec.role)
            checked.append(record_origin(release, self._provenance))
        return checked

    def confirm(self, found: list[str]) -> None:
        if self._reaction is OnHazard.ASK_LATER:
            self.unconfirmed += found
        else:
            confirm_hazards(found, self._reaction, self._display.say, is_deployment=True)

    def _record(self, **fields: object) -> None:
        self._provenance = replace(self._provenance, origin=replace(self._provenance.origin, **fields))

    def _check(self, names: Iterable[str], **facts: object) -> None:
        deployed = {name: fetch_origins(self._connection, name) for name in names}
        self._provenance = replace(self._provenance, deployed={**self._provenance.deployed, **deployed})
        checked = replace(self._provenance, deployed=deployed, **facts)
        review = Review(self._display.say)
        review.collect(check_provenance(self._connection, checked, strict=self._reaction is OnHazard.REFUSE))
        self.confirm([hazard.message for hazard in review.unconfirmed])
