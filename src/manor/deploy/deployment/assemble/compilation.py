"""Load a Compose project, fetch what compiling needs from the cluster, and compile it. Functions raise ManorError."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from manor.config.findings import Finding
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import fetch_schedule_or_empty
from manor.deploy.compose.compiler import CompiledProject, compile_release
from manor.deploy.compose.current_tags import CurrentTags
from manor.deploy.compose.encryption import Encryptor
from manor.deploy.compose.image_choice import KnownImages, choose_images
from manor.deploy.compose.images import project_root
from manor.deploy.compose.parser.loader import Selection, load_project
from manor.deploy.compose.parser.model import Diagnostics, Project
from manor.deploy.compose.service import RouteCheck, Target
from manor.deploy.deployment.assemble.architectures import node_architectures, project_architecture
from manor.deploy.deployment.assemble.checkout import Checkout
from manor.deploy.deployment.assemble.formats import with_anonymous_volumes
from manor.deploy.deployment.assemble.hostnames import find_kept_hostnames
from manor.deploy.deployment.assemble.image_pins import ImagePins
from manor.deploy.deployment.assemble.shared_volumes import find_shared_volumes
from manor.deploy.deployment.findings import Review
from manor.deploy.deployment.manifest import ProjectRole
from manor.deploy.deployment.options import DeployOptions
from manor.deploy.deployment.queries import fetch_base, fetch_default_sandbox, fetch_release
from manor.http.client import Client
from manor.model.allowances import Allowances
from manor.model.project_section import MountRecord
from manor.model.release import ImageSource, ReleaseSpec
from manor.model.responses import NodeInfo, RoleInfo
from manor.model.volumes.pin import VolumePin
from manor.vagga.image_store.location import find_store

ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}


class ComposeSource(Struct, frozen=True):
    """A loaded Compose project. Errors in its file are raised only together with the compiler's."""

    options: DeployOptions
    project: Project
    diagnostics: Diagnostics
    root: Path

    @property
    def name(self) -> str:
        return self.project.name

    @property
    def generated(self) -> Path:
        return find_store(self.root) / ".compose" / self.name

    @property
    def vagga_file(self) -> Path:
        return self.generated / "vagga.yaml"


class StoredFacts(Struct, frozen=True, kw_only=True):
    """The part of `ClusterFacts` that each deployment stores in cluster.json, so that `--show` works offline."""

    encryptor: Encryptor
    architecture: str | None = None  # None: this machine's
    restricted_to: str | None = None  # the architecture that the release records
    own_sandbox: bool = False
    allowances: Allowances | None = None
    volumes: list[str] | None = None
    mounts: list[MountRecord] = []
    kept_hostnames: dict[str, str] = {}
    node_addresses: list[str] = []  # and names
    current: dict[str, Any] = {}  # the release that runs


class ClusterFacts(Struct, frozen=True):
    """What compiling and assembling need to know of the cluster."""

    stored: StoredFacts
    running: ReleaseSpec
    # The running release, or the last one of a removed project, whose volumes may have outlived it.
    last: ReleaseSpec
    node_architectures: Mapping[str, str] = {}
    shared_volumes: Mapping[str, str] = {}


class Compilation(ComposeSource, frozen=True):
    """A Compose project that is compiled for a cluster. The fields with defaults are set only for a build."""

    facts: ClusterFacts
    native: CompiledProject
    pins: ImagePins | None = None
    # What was said about volumes before the build, and is not repeated after it.
    announced: Sequence[Finding] = ()
    # The revision of the files that the cluster keeps for the project, if it uses those.
    env_revision: int | None = None
    # Waits for git, which runs meanwhile.
    await_checkout: Callable[[], Checkout | None] = lambda: None

    @property
    def role(self) -> ProjectRole:
        return replace(ProjectRole(**self.native.role), release=str(self.generated / "release.yaml"))

    @property
    def restricted_to(self) -> str | None:
        """The architecture that was chosen for the project, if any."""
        return self.facts.stored.restricted_to

    @property
    def pinned_names(self) -> list[str]:
        """The tags for which the build is told to use the cluster's image."""
        return [] if self.pins is None else self.pins.pinned_names

    @property
    def kept_orphans(self) -> list[str]:
        """The services that the release keeps, although the file no longer has them."""
        return [] if self.options.remove_orphans else list(self.native.orphans)


def selection_of(options: DeployOptions) -> Selection:
    return Selection(
        files=options.file,
        env_files=options.env_file,
        profiles=options.profile,
        name=options.project_name,
        scheduled=options.show != "compose",
    )


def load_compose(options: DeployOptions) -> ComposeSource:
    """Load the project of the working directory. Raises NoComposeFile."""
    diagnostics = Diagnostics()
    project = load_project(Path.cwd(), os.environ, selection_of(options), diagnostics)
    return ComposeSource(options, project, diagnostics, project_root(project))


def fetch_facts(connection: Connection, source: ComposeSource, present: RoleInfo, version: str | None) -> ClusterFacts:
    """Fetch the facts for a project whose role is `present`, and runs `version`."""
    name = source.name
    default = fetch_default_sandbox(connection)
    base = fetch_base(connection, name, version)
    running = ReleaseSpec.read(base.release)
    removed = ReleaseSpec() if running else fetch_release(connection, name, present.newest_version)
    pins = fetch_pins(connection, source.project)
    nodes = connection.get("/v1/nodes?brief=1", dict[str, NodeInfo])
    restricted_to = project_architecture(source.project, nodes, present, running)
    architecture = restricted_to or ARCHITECTURES.get(base.machine)
    known = _read_stored(source).encryptor.used | (running.encrypted or {})
    stored = StoredFacts(
        encryptor=Encryptor(
            role=name, public_key=default.public_key, fingerprint_key=base.fingerprint_key, known=known
        ),
        architecture=None if architecture == ARCHITECTURES.get(os.uname().machine) else architecture,
        restricted_to=restricted_to,
        own_sandbox=name in default.own_sandboxes,
        allowances=default.allowances_of(name),
        volumes=sorted({*pins, *present.volumes}),
        mounts=known_mounts(pins, running, removed),
        kept_hostnames=find_kept_hostnames(connection, name, source.project.spec, present, running),
        node_addresses=_node_addresses(nodes),
        current=base.release,
    )
    shared = find_shared_volumes(connection, source.project, present.volumes)
    return ClusterFacts(stored, running, running or removed, node_architectures(nodes), shared)


def _node_addresses(nodes: Mapping[str, NodeInfo]) -> list[str]:
    """Return the nodes' names and addresses, except those by which a container means itself."""
    hosts = {*nodes, *(node.address for node in nodes.values() if node.address)}
    return sorted(host for host in hosts if host != "localhost" and not host.startswith("127."))


def recall_facts(source: ComposeSource) -> ClusterFacts:
    """Return the cluster as the last deployment from this directory saw it."""
    stored = _read_stored(source)
    running = ReleaseSpec.read(stored.current)
    return ClusterFacts(stored, running, running)


def _read_stored(source: ComposeSource) -> StoredFacts:
    with contextlib.suppress(OSError, msgspec.MsgspecError):  # only a cache
        return msgspec.json.decode((source.generated / "cluster.json").read_bytes(), type=StoredFacts)
    return StoredFacts(encryptor=Encryptor(role=source.name))


def compile_source(
    source: ComposeSource,
    facts: ClusterFacts,
    review: Review,
    tags: CurrentTags | None = None,
    check_routes: RouteCheck | None = None,
) -> Compilation:
    """Compile a project, and report its findings even if it has errors. Without `tags`, no registry is queried."""
    stored = facts.stored
    running = facts.running
    encryptor = stored.encryptor
    encryptor.known = encryptor.used | encryptor.known
    encryptor.used = {}
    target = Target(
        encrypt=encryptor.encrypt,
        architecture=stored.architecture,
        own_sandbox=stored.own_sandbox,
        allowances=stored.allowances,
        volumes=stored.volumes,
        mounted_volumes=running.named_volumes | running.shipped_volumes,
        shared_volumes=facts.shared_volumes,
        mounts=stored.mounts,
        kept_hostnames=stored.kept_hostnames,
        node_addresses=stored.node_addresses,
        check_routes=check_routes,
        empty_mounts={name: daemon.empty_mounts for name, daemon in running.daemons.items()},
        run_id=str(time.time_ns()),
        with_anonymous_volumes=with_anonymous_volumes(facts.last),
        restricted_to=stored.restricted_to,
        ciphertexts=encryptor.used,
        external_volumes=facts.last.external_volumes,
        running=running,
        remove_orphans=source.options.remove_orphans,
    )
    known = replace(known_images(facts.last), refresh=source.options.pull)
    if tags is not None:
        known = replace(known, pull_problem=partial(tags.pull_problem, architecture=stored.architecture))
    try:
        project = choose_images(source.project, known, source.diagnostics)
        native = compile_release(project, target, source.diagnostics)
    finally:
        review.report(source.diagnostics.findings)
        if source.diagnostics.errors:
            review.show_hazards()
    return Compilation(source.options, project, source.diagnostics, source.root, facts, native)


def show_source(source: ComposeSource, what: str, cluster: str, review: Review) -> str:
    """Return the output of `--show`: the resolved Compose file, or the native files that it compiles to."""
    if what == "compose":
        from manor.deploy.compose.parser.config_json import format_config

        review.report(source.diagnostics.findings)
        review.show_hazards()
        source.diagnostics.raise_errors()
        return format_config(source.project)
    files = compile_source(source, recall_facts(source), review).native.files(cluster)
    review.show_hazards()
    return "\n".join(f"--- # {name}\n{text}" for name, text in files.items())


def check_offline(source: ComposeSource, review: Review) -> None:
    """Raise what a deployment refuses in the files alone. Only the cluster can tell what its sandbox allows by now."""
    facts = recall_facts(source)
    unknown_sandbox = replace(facts.stored, own_sandbox=True, allowances=None)
    compile_source(source, replace(facts, stored=unknown_sandbox), review)
    review.confirm()


def known_images(release: ReleaseSpec) -> KnownImages:
    """Return which services a release has built, and which it has pulled.

    A release without these records has built whatever had a `build`.
    """
    built = set()
    pulled = set()
    for name, record in release.services.items():
        source = record.source or ImageSource()
        if source.image and source.build is None:
            pulled.add(name)
        else:
            built.add(name)
    return KnownImages(built=built, pulled=pulled)


def fetch_pins(agent: Client | Connection, project: Project) -> dict[str, VolumePin]:
    """Return the project's volumes by name, mounted or not. One that mounts no path does without the request."""
    if not any(mount.type == "bind" for service in project.spec.services.values() for mount in service.volumes):
        return {}
    prefix = f"{project.name}/"
    pins = fetch_schedule_or_empty(agent).pins
    return {key.removeprefix(prefix): pin for key, pin in pins.items() if key.startswith(prefix)}


def known_mounts(pins: Mapping[str, VolumePin], running: ReleaseSpec, removed: ReleaseSpec) -> list[MountRecord]:
    """Return the records in rising precedence. A volume may have been restored since its project was removed."""
    of_volumes = [pin.mount for pin in pins.values() if pin.mount is not None]
    return [*removed.mounts, *of_volumes, *running.mounts]
