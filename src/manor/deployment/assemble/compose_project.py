"""The Compose side of `manor deploy`: load the project, compile it for a cluster, and assemble its release."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from manor.client.connection import Connection
from manor.compose.build_access import build_credentials
from manor.compose.compiler import CompiledProject, compile_release
from manor.compose.current_tags import CurrentTags
from manor.compose.encryption import Encryptor
from manor.compose.image_choice import choose_images
from manor.compose.images import project_root
from manor.compose.mount_notices import describe_guesses
from manor.compose.orphans import describe_orphans, volume_conflicts
from manor.compose.parser.config_json import format_config
from manor.compose.parser.loader import Selection, load_project
from manor.compose.parser.model import Diagnostics
from manor.compose.service import RouteCheck, Service, Target
from manor.compose.yaml_output import dump
from manor.delivery.progress import Display
from manor.delivery.project_section import MountRecord
from manor.deployment.assemble import architectures
from manor.deployment.assemble.build_images import needs_node
from manor.deployment.assemble.built_secrets import review_secret_files
from manor.deployment.assemble.databases import review_dumps
from manor.deployment.assemble.directory_lock import make_directories
from manor.deployment.assemble.finish import finish_release
from manor.deployment.assemble.formats import describe_new_behavior, require_current_nodes, with_anonymous_volumes
from manor.deployment.assemble.from_images import attach_images
from manor.deployment.assemble.hostnames import describe_kept_hostnames, find_kept_hostnames
from manor.deployment.assemble.image_files import ReadFiles, read_image_files
from manor.deployment.assemble.image_pins import ImagePins
from manor.deployment.assemble.image_sources import known_images
from manor.deployment.assemble.image_volumes import find_image_volumes
from manor.deployment.assemble.lost_variables import find_lost_variables, guess_lost_variables, is_outdated
from manor.deployment.assemble.mount_records import fetch_pins, known_mounts
from manor.deployment.assemble.route_check import refuse_routes_of_orphans, route_problems
from manor.deployment.assemble.shipped_notices import review_shipped_files
from manor.deployment.assemble.volume_notices import describe_volumes, preview_volumes
from manor.deployment.manifest import ProjectRole
from manor.deployment.node_features import nodes_without
from manor.deployment.options import DeployOptions
from manor.deployment.queries import ENABLE, fetch_base, fetch_default_sandbox, fetch_release
from manor.deployment.release import BuiltRelease, DeployFailed
from manor.features import Feature
from manor.http.client import Client
from manor.kernel.files import write_whole
from manor.model.allowances import Allowances
from manor.model.release import ReleaseSpec
from manor.model.responses import NodeInfo, RoleInfo

ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}


class _ClusterFacts(msgspec.Struct, kw_only=True):
    """What compiling needs from the cluster. Stored after each deployment, so that `--show` works offline."""

    encryptor: Encryptor
    architecture: str | None = None  # None: this machine's
    restricted_to: str | None = None  # the architecture that the release records
    own_sandbox: bool = False
    allowances: Allowances | None = None
    volumes: list[str] | None = None
    mounts: list[MountRecord] = []
    kept_hostnames: dict[str, str] = {}
    current: dict[str, Any] = {}  # the release that runs


class ComposeDeployment:
    """One run of `manor deploy` on a Compose project. Methods raise ManorError."""

    def __init__(self, options: DeployOptions) -> None:
        options = DeployOptions.of(options)  # released callers pass parsed arguments
        self._remove_orphans = options.remove_orphans
        self._pull = options.pull
        self._builder = options.builder
        self._no_build = options.no_build
        self._keeps_tags = self._no_build or options.keep_tags
        self._tags: CurrentTags | None = None  # set by `prepare`: `--show` asks no registry
        self._removed = ReleaseSpec()  # the last release, if none runs
        self._pins: ImagePins | None = None  # set by `prepare`
        self._announced: list[str] = []  # the notices that came before the build
        self._diagnostics = Diagnostics()
        selection = Selection(
            files=options.file, env_files=options.env_file, profiles=options.profile, name=options.project_name,
            scheduled=options.show != "compose",
        )  # fmt: skip
        self.project = load_project(Path.cwd(), os.environ, selection, self._diagnostics)
        self.name, self.root = self.project.name, project_root(self.project)
        self._generated = self.root / ".vagga/.compose" / self.name
        self.vagga_file = self._generated / "vagga.yaml"
        self._facts = _ClusterFacts(encryptor=Encryptor(role=self.name))
        self._orphans: dict[str, str] = {}
        self._node_architectures: dict[str, str] = {}
        self._nodes_without_lock: list[str] = []
        self.native: CompiledProject | None = None  # set by `prepare`
        with contextlib.suppress(OSError, msgspec.MsgspecError):  # only a cache
            self._facts = msgspec.json.decode((self._generated / "cluster.json").read_bytes(), type=_ClusterFacts)
        self._running = ReleaseSpec.read(self._facts.current)

    @property
    def _last(self) -> ReleaseSpec:
        """The running release, or the last one of a removed project, whose volumes may have outlived it."""
        return self._running or self._removed

    @property
    def restricted_to(self) -> str | None:
        """The architecture that `prepare` chose, if any."""
        return self._facts.restricted_to

    @property
    def kept_orphans(self) -> list[str]:
        """The services that the release keeps, although the file no longer has them."""
        return [] if self._remove_orphans else list(self._orphans)

    @property
    def pinned_names(self) -> list[str]:
        """The tags for which the build is told to use the cluster's image."""
        return [] if self._pins is None else self._pins.pinned_names

    def show(self, what: str, cluster: str) -> str:
        if what == "compose":
            self._print_warnings()
            self._diagnostics.raise_errors()
            return format_config(self.project)
        return "\n".join(f"--- # {name}\n{text}" for name, text in self.compile().files(cluster).items())

    def compile(self, check_routes: RouteCheck | None = None) -> CompiledProject:
        """Compile for the cluster as it was last seen."""
        facts = self._facts
        encryptor = self._facts.encryptor
        encryptor.known = encryptor.used | encryptor.known
        encryptor.used = {}
        running = self._running
        target = Target(
            encrypt=encryptor.encrypt,
            architecture=facts.architecture,
            own_sandbox=facts.own_sandbox,
            allowances=facts.allowances,
            volumes=facts.volumes,
            mounted_volumes=running.named_volumes | running.shipped_volumes,
            mounts=facts.mounts,
            kept_hostnames=facts.kept_hostnames,
            check_routes=check_routes,
            empty_mounts={name: daemon.empty_mounts for name, daemon in running.daemons.items()},
            run_id=str(time.time_ns()),
            with_anonymous_volumes=with_anonymous_volumes(self._last),
            restricted_to=facts.restricted_to,
            ciphertexts=encryptor.used,
            external_volumes=self._last.external_volumes,
            running=running,
            remove_orphans=self._remove_orphans,
        )
        known = msgspec.structs.replace(known_images(self._last), refresh=self._pull)
        if self._tags is not None:
            pull_problem = partial(self._tags.pull_problem, architecture=facts.architecture)
            known = msgspec.structs.replace(known, pull_problem=pull_problem)
        try:
            self.project = choose_images(self.project, known, self._diagnostics)
            native = compile_release(self.project, target, self._diagnostics)
        finally:
            self._print_warnings()
        self._orphans = native.orphans
        return native

    def prepare(
        self, agent: Client | Connection, present: RoleInfo, version: str | None, display: Display
    ) -> ProjectRole:
        """Compile for this cluster and write the files to build from. `present` is the role, running `version`."""
        self._fetch_facts(agent, present, version)
        nodes = agent.get("/v1/nodes?brief=1", dict[str, NodeInfo])
        self._choose_architecture(nodes, present, display)
        self._tags = CurrentTags(self.root)
        native = self.compile(None if present.is_in_roles_file else partial(route_problems, agent, [self.name]))
        self.native = native
        require_current_nodes(nodes)
        if changes := describe_new_behavior(self._running):
            display.say(f"{self.name}: {changes}")
        if self._orphans:
            self._nodes_without_lock = nodes_without(agent, Feature.ONE_WRITER)
            fate = "will be stopped; volumes are kept" if self._remove_orphans else "stop them with --remove-orphans"
            if self._remove_orphans and "commands" in self._orphans.values():
                fate += "; a job finishes its present run, unless you end that with `manor stop JOB`"
            for line in describe_orphans(self.project, self._orphans):
                display.say(f"{self.name}: {line} ({fate})")
        make_directories(self._generated.parent.parent, self._generated.parent, self._generated)
        stored = msgspec.structs.replace(self._facts, current={}) if self._remove_orphans else self._facts
        for name, content in {
            ".gitignore": b"*\n",
            "cluster.json": msgspec.json.encode(stored),
            "release.yaml": dump(native.spec.document).encode(),
        }.items():
            write_whole(self._generated / name, content, mode=0o600)
        earlier = ReleaseSpec() if self._pull else self._last
        foreign = self._facts.architecture
        builder_architecture = foreign if foreign and needs_node(native.containers, self._builder) else None
        self._pins = ImagePins(native, earlier, self._generated / "pulled.json", builder_architecture)
        if not (self._pull or self._keeps_tags):
            self._follow_tags(self._pins, self._tags, display)
        self._write_containers()
        self._announce_volumes(native, display)
        if self._orphans and not self._remove_orphans:
            refuse_routes_of_orphans(self.name, native.spec.role or {}, self._orphans)
        build_credentials(self.project).export()
        return ProjectRole(**native.role | {"release": str((self._generated / "release.yaml").relative_to(self.root))})

    def release(self, role: ProjectRole, display: Display) -> BuiltRelease:
        """Assemble the release from the built images."""
        return self.build_release(lambda: role, display)

    def build_release(
        self, build: Callable[[], ProjectRole], display: Display, read_files: ReadFiles = read_image_files
    ) -> BuiltRelease:
        """Assemble the release from the images of `build`, which runs again if a cached tag turns out to have moved."""
        release = self._build_pinned(build, display)
        self._refuse_shared_volumes(release.spec)
        assert self.native is not None
        release, warnings = finish_release(
            self.project, self.native, release, self._running, self._node_architectures, read_files
        )
        self._announce_built_volumes(release, display)
        for warning in (*warnings, *review_dumps(release), *review_secret_files(self.project, release)):
            display.say(warning)
        return self.review_variables(release)

    def _build_pinned(self, build: Callable[[], ProjectRole], display: Display) -> BuiltRelease:
        self.native = self.native or self.compile()
        if self._pins is None:
            return attach_images(self.project, self.native, build())
        while True:
            release, moved = self._pins.record_digests(attach_images(self.project, self.native, build()))
            if not moved:
                break
            if self._no_build:
                problem = f"the last build may have another {moved[0]} than the cluster runs"
                raise DeployFailed(f"{problem}; leave out --no-build, or add --pull to deploy it anyway")
            display.say(f"{self.name}: building again, from the {', '.join(moved)} that the cluster runs")
            self._write_containers()
        if names := self._pins.kept_names:
            display.say(f"{self.name}: using the cluster's {', '.join(names)}; --pull fetches newer images")
        return release

    def _announce_built_volumes(self, release: BuiltRelease, display: Display) -> None:
        existing = self._facts.volumes or ()
        notices = describe_volumes(self.project, release, self._running, existing)
        unshipped = review_shipped_files(release, self._running, existing)
        for notice in (*notices, *unshipped, *self._hostname_notices(release.spec)):
            if notice not in self._announced:
                display.say(notice)

    def review_variables(self, release: BuiltRelease) -> BuiltRelease:
        """Compare the sources of the variables with those of the last release."""
        origin = self._last.origin
        if origin is None or origin.variables is None:
            guessed = guess_lost_variables(self.project, self._last.encrypted or {}, self._facts.encryptor)
            return replace(release, hazards=tuple(guessed))
        lost = find_lost_variables(origin.variables, self.project)
        has_new_needs = not lost and is_outdated(origin.variables, self.project)
        return replace(release, hazards=tuple(lost), has_new_needs=has_new_needs)

    def _follow_tags(self, pins: ImagePins, tags: CurrentTags, display: Display) -> None:
        diagnostics = Diagnostics()
        services = [Service(name, self.project, diagnostics) for name in self.project.spec.services]
        moved = pins.follow_tags(services, tags)
        for warning in (warning for warning in diagnostics.warnings if warning not in self._diagnostics.warnings):
            print(warning, file=sys.stderr)
        diagnostics.raise_errors()
        if moved:
            display.say(f"{self.name}: pulling a newer {', '.join(moved)}, as the file asks")

    def _write_containers(self) -> None:
        assert self.native is not None and self._pins is not None
        if not self._no_build:
            self._pins.apply()
        write_whole(self.vagga_file, dump({"containers": self.native.containers}).encode(), mode=0o600)

    def _announce_volumes(self, native: CompiledProject, display: Display) -> None:
        """Print the notices about volumes, and add the images' new volumes to those that the safeguard checks."""
        declared = find_image_volumes(
            native.containers, self.root, self._generated / "volumes.json", refresh=self._pull
        )
        expected = {name: mounts.data_volumes(declared[native.images[name]]) for name, mounts in native.mounts.items()}
        daemons = {}
        for name, daemon in native.spec.daemons.items():
            if name not in expected:  # an orphan
                continue
            volumes = expected[name].values()
            named = [volume.name for volume in volumes if volume.name and not volume.ship]
            shipped = [volume.name for volume in volumes if volume.name and volume.ship]
            daemons[name] = msgspec.structs.replace(daemon, named_volumes=named, shipped_volumes=shipped)
            native.volumes.update({volume: {} for volume in named if volume not in native.volumes})
        preview = ReleaseSpec(daemons=daemons)
        self._refuse_shared_volumes(preview)
        self._announced = [
            *describe_guesses(self.project, native.sources),
            *preview_volumes(self.project, native, expected, self._running, self._facts.volumes or ()),
            *self._hostname_notices(preview),
        ]
        for notice in self._announced:
            display.say(notice)

    def _refuse_shared_volumes(self, release: ReleaseSpec) -> None:
        """Raise DeployFailed if a renamed service could run beside its former self on a volume."""
        conflicts = volume_conflicts(release, self._running, self._orphans, self._facts.volumes or ())
        conflict = next(conflicts, None)
        if conflict is None:
            return
        if not self._remove_orphans:
            raise DeployFailed(f"{conflict}; deploy with --remove-orphans, which stops the old one first")
        if self._nodes_without_lock:
            old = ", ".join(self._nodes_without_lock[:5])
            raise DeployFailed(f"{conflict}, and manor on {old} is too old to prevent that; run `manor setup`")

    def _hostname_notices(self, release: ReleaseSpec) -> list[str]:
        return [f"{self.name}: {notice}" for notice in describe_kept_hostnames(release, self._running)]

    def _fetch_facts(self, agent: Client | Connection, present: RoleInfo, version: str | None) -> None:
        default = fetch_default_sandbox(agent)
        if default.public_key is None or not (default.roles_from_releases or present != RoleInfo()):
            self.compile()  # errors in the file come first
            raise DeployFailed(f"this cluster does not accept Compose projects yet; an administrator runs `{ENABLE}`")
        base = fetch_base(agent, self.name, version)
        running = self._running = ReleaseSpec.read(base.release)
        known = self._facts.encryptor.used | (running.encrypted or {})
        self._removed = ReleaseSpec() if running else fetch_release(agent, self.name, present.newest_version)
        pins = fetch_pins(agent, self.project)
        self._facts = _ClusterFacts(
            encryptor=Encryptor(
                role=self.name, public_key=default.public_key, fingerprint_key=base.fingerprint_key, known=known
            ),
            architecture=None if base.machine == os.uname().machine else ARCHITECTURES.get(base.machine),
            own_sandbox=self.name in default.own_sandboxes,
            allowances=default.allowances_of(self.name),
            volumes=sorted({*pins, *present.volumes}),
            mounts=known_mounts(pins, running, self._removed),
            kept_hostnames=find_kept_hostnames(agent, self.name, self.project.spec, present, running),
            current=base.release,
        )

    def _choose_architecture(self, nodes: Mapping[str, NodeInfo], present: RoleInfo, display: Display) -> None:
        facts = self._facts
        by_node = architectures.node_architectures(nodes)
        self._node_architectures = by_node
        chosen = facts.restricted_to = architectures.project_architecture(self.project, nodes, present, self._running)
        if chosen is not None:
            facts.architecture = None if chosen == ARCHITECTURES.get(os.uname().machine) else chosen
        if restriction := architectures.describe_restriction(by_node, chosen):
            display.say(f"{self.name}: {restriction}")

    def _print_warnings(self) -> None:
        for warning in sorted(self._diagnostics.warnings, key=lambda problem: problem.at):
            print(warning, file=sys.stderr)
