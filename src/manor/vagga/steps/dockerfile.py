"""`!Dockerfile`: build an image with Docker or rootless buildah, then import it like `!Image`.

The builder is not part of the cache key, so changing it rebuilds nothing. It does not get the final `COPY`s, so an
edit of their files needs no builder, or only one for the stage that they read.

For buildah, vagga fetches the base images itself, with the user's registry logins, and copies the context. It can
then run in a sandbox without the user's files, which matters because its `chroot` isolation is not a security boundary.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Final

import msgspec

from manor.config.units import Pattern
from manor.vagga.errors import ConfigurationError, PreparationError, is_quiet, label_of, notice
from manor.vagga.image_store.buildah_history import ID_DIGITS, record_build, record_failure
from manor.vagga.image_store.buildah_storage import COMMITTED, has_image, stored_diff_ids, top_layers
from manor.vagga.image_store.kept_layout import KeptLayout
from manor.vagga.image_store.layer_holes import restore_holes
from manor.vagga.image_store.oci_layout import (
    BLOBS,
    Layout,
    gzipped_layers,
    has_triggers,
    link_as_layout,
    link_for_buildah,
    read_layout,
    read_triggers,
)
from manor.vagga.image_store.platforms import host_architecture, without_variant
from manor.vagga.image_store.runtime_config import RuntimeConfig
from manor.vagga.image_store.store import refuse_link
from manor.vagga.inputs.build_credentials import BuildCredentials
from manor.vagga.inputs.buildah_keys import KEY_FORMAT
from manor.vagga.inputs.context_reads import ContextReads
from manor.vagga.inputs.dockerfile_progress import BuildahProgress, BuildKitProgress
from manor.vagga.inputs.dockerfile_syntax import (
    BaseImage,
    BuildSetting,
    ParsedDockerfile,
    find_dockerfile,
    join_lines,
    may_download,
    read_dockerfile,
)
from manor.vagga.inputs.dockerfile_translation import SCRIPTS, STAGED, Translation
from manor.vagga.inputs.downloads import Fetcher, image_cache_inputs
from manor.vagga.inputs.file_digests import ProjectFiles, SelectedFile
from manor.vagga.inputs.final_settings import FinalSettings, split_final_settings
from manor.vagga.inputs.image_digests import PulledImage, find_pin, image_id
from manor.vagga.inputs.image_references import image_problem, image_reference, short_name
from manor.vagga.inputs.mount_keys import Dependencies, MountKeys, id_placeholder, short_digest
from manor.vagga.inputs.path_rules import ProjectPath
from manor.vagga.inputs.private_directory import private_directory, remove_abandoned
from manor.vagga.inputs.staged_context import StagedContext
from manor.vagga.redaction import read_secrets
from manor.vagga.settings import Settings, expanded
from manor.vagga.steps.build_root import CERTIFICATE_VARIABLES, EPOCH_MIN
from manor.vagga.steps.buildah_cache import locked_cache, rebuild_key
from manor.vagga.steps.buildah_sandbox import CA_BUNDLE, BuildahFailed, run_sandboxed
from manor.vagga.steps.copy_plan import CopyPlan, NotPlannable
from manor.vagga.steps.copy_sources import ContextSource, StageSource
from manor.vagga.steps.dockerfile_context import (
    context_fields,
    copy_context,
    only_read,
    require_same_inputs,
    restore_modes,
    select_context,
)
from manor.vagga.steps.dockerfile_copies import FinalCopies, find_final_copies
from manor.vagga.steps.files import InputChanged, copy_inputs
from manor.vagga.steps.image import (
    IMPORT_FORMAT,
    Architecture,
    fetch_image,
    import_image,
    note_pull,
    record_config,
    split_import,
)
from manor.vagga.steps.search_path import PATH
from manor.vagga.steps.step import CacheInputs, DirectCopy, Parts, Step

if TYPE_CHECKING:
    from manor.vagga.image_store.build_state import BuildState
    from manor.vagga.steps.build_root import BuildRoot

IMAGE_CONTEXT: Final = "docker-image://"
DOWNLOADS: Final = "image-downloads"  # in `BuildState.tools`, if the build was seen to have a download, as by ONBUILD
_TRIGGERS: Final = "image-triggers"  # there too, if a base image may have an ONBUILD, which can read any file
FOUNDATIONS: Final = "image-foundations"  # there too, for `dockerfile_parts.py`
HEREDOCS_SINCE: Final = (1, 33)
RESULT_TAG: Final = "localhost/result:latest"
RESULT: Final = f"containers-storage:{RESULT_TAG}"
# buildah leaves the archive of each layer that it commits in COMMITTED. Those of the result are moved into the kept
# layout, so skopeo only has to assemble the ones that are still missing. It converts the config, so get the original.
EXPORT_SCRIPT: Final = f"""
skopeo inspect --raw --config {RESULT} > /job/config.json
mkdir -p /cache/export/{BLOBS}
cd /cache/{COMMITTED}
for digest in $(grep -oE 'sha256:[0-9a-f]{{64}}' /job/config.json); do
    blob=/cache/export/{BLOBS}/${{digest#sha256:}}
    if [ -f $digest ] && [ ! -e $blob ]; then
        chmod 644 $digest
        sync $digest
        mv $digest $blob
    fi
done
skopeo copy --quiet --dest-oci-accept-uncompressed-layers {RESULT} oci:/cache/export:result
"""

MountId = Annotated[str, Pattern(r"\w[\w.-]*", "write letters, digits, `_`, `.` and `-`")]


class _BuildahResult(msgspec.Struct, frozen=True):
    """The image RESULT_TAG in a locked cache. `complete_config` gets the file with buildah's config."""

    cache: Path
    job: Path
    base_layers: Mapping[str, Path]
    has_new_base: bool
    complete_config: Callable[[Path], bytes]


class Dockerfile(Step, frozen=True, kw_only=True):
    """The image that a Dockerfile describes. `context` defaults to the directory of `path`, and the reverse.

    Attributes:
        contexts, image_contexts: additional build contexts by name: directories, and images.
        built_contexts: more of them, which are built first, with this step's architecture and pins.
        rebuild: any text. Each new one runs all instructions again.
        secrets, ssh: for each id of the Dockerfile, a name in `BuildCredentials`.
    """

    content: ClassVar[str] = "path"
    content_or_mapping: ClassVar[bool] = True
    remote: ClassVar[bool] = True
    may_write_project: ClassVar[bool] = False
    layer_format: ClassVar[int] = 2

    path: ProjectPath | None = None
    text: str | None = None
    context: ProjectPath | None = None
    target: str | None = None
    args: dict[str, str] = {}  # noqa: RUF012  # msgspec copies it
    architecture: Architecture | None = None
    lithos_config: bool = True
    contexts: dict[str, ProjectPath] = {}  # noqa: RUF012
    image_contexts: dict[str, str] = {}  # noqa: RUF012
    secrets: dict[MountId, str] = {}  # noqa: RUF012
    ssh: dict[MountId, str] = {}  # noqa: RUF012
    pins: tuple[PulledImage, ...] = ()
    built_contexts: dict[str, Dockerfile] = {}  # noqa: RUF012
    rebuild: str | None = None

    @property
    def words(self) -> str:
        return self.file

    @property
    def activity(self) -> str:
        return f"building {self.file}"

    @property
    def file(self) -> str:
        return os.path.normpath(self.path or f"{self.context or '.'}/Dockerfile")

    @property
    def _build_name(self) -> str:
        """Identifies the build across edits. It omits `args`, where a commit's hash changes every time."""
        return f"{self.file} {self.context} {self.target} {self.architecture}"

    def _layout_name(self, files: ProjectFiles) -> str:
        return self._build_name

    def _target(self, files: ProjectFiles) -> str | None:
        return self.target

    def counts(self, files: ProjectFiles) -> CacheInputs:
        parsed = self._parse(files)
        sample = self._sample_mode(files)
        others = self._select_others(files)
        built = {image.name: step.counts(files) for image, step in self._built(parsed).items()}
        return {
            "format": IMPORT_FORMAT,
            "step keys": KEY_FORMAT,
            "dockerfile": self.text or files.content(files.behind_links(self._found_file(files))),
            "target": self._target(files),
            "args": {name: hashlib.sha256(value.encode()).hexdigest() for name, value in self.args.items()},
            "architecture": self.architecture,
            **({} if self.lithos_config else {"lithos_config": False}),
            **({"pins": " ".join(pin.id for pin in self.pins)} if self.pins else {}),
            **({"built": built} if built else {}),
            **({"rebuild": self.rebuild} if self.rebuild else {}),
            "images": [image_cache_inputs(self._reference(image), files) for image in self._pulled(parsed)],
            "files": context_fields(files, self._select_context(files, parsed), sample),
            **{f"context {name}": context_fields(files, found, sample) for name, found in others.items()},
        }

    def sources(self, files: ProjectFiles, counts: CacheInputs, result: BuildState) -> CacheInputs:
        """Leave out the files that it does not read, too, such as `.git`."""
        parsed = self._parse(files)
        sources = super().sources(files, counts, result)
        if _TRIGGERS in result.tools:
            sources["has triggers"] = True
        else:
            sources = only_read(sources, ContextReads(parsed, self._select_context(files, parsed)))
        bases = {image.name: step for image, step in self._built(parsed).items()}
        return sources | {"built": {name: bases[name].sources(files, counts["built"][name], result) for name in bases}}

    def may_be_outdated(self, files: ProjectFiles, result: BuildState) -> bool:
        parsed = self._parse(files)
        if DOWNLOADS in result.tools or parsed.may_download:
            return True
        return any(base.may_be_outdated(files, result) for base in self._built(parsed).values())

    def is_malformed(self, files: ProjectFiles) -> bool:
        parsed = self._parse(files)
        return parsed.problem is not None or any(base.is_malformed(files) for base in self._built(parsed).values())

    def fetch(self, fetcher: Fetcher) -> Any:
        """Return the image that Docker has built, or else the base images for buildah."""
        files = fetcher.files.again()
        if self._uses_docker(fetcher, files):
            return self._run_docker(fetcher, files, fetcher.container)
        return self._fetch_bases(fetcher, files)

    def _uses_docker(self, fetcher: Fetcher, files: ProjectFiles) -> bool:
        obstacle = self._docker_obstacle(files)
        if obstacle and fetcher.requires_docker:
            raise obstacle
        return not obstacle and fetcher.uses_docker

    def _docker_obstacle(self, files: ProjectFiles) -> ConfigurationError | None:
        parsed = self._parse(files)
        for image in self._pulled(parsed):
            if not self._reference(image).startswith("docker://"):
                problem = "Docker cannot read an image from the project; use `--builder buildah`"
                return parsed.error(parsed.images[image], problem)
        for image in filter(parsed.has_stage_like, self._built(parsed)):
            return parsed.error(parsed.images[image], f"a stage has the name of the image `{image.name}`; rename it")
        return next(filter(None, (step._docker_obstacle(files) for step in self._built(parsed).values())), None)

    def _fetch_bases(self, fetcher: Fetcher, files: ProjectFiles) -> list[Any]:
        """Return each base image with its directory, or with the bases from which it is built."""
        parsed = self._parse(files)
        if parsed.problem:
            raise parsed.problem
        pulled = {image: str(fetch_image(fetcher, *self._source(image), self.pins)) for image in self._pulled(parsed)}
        built = {image: step._fetch_bases(fetcher, files) for image, step in self._built(parsed).items()}
        return [[*image, place] for image, place in (pulled | built).items()]

    def build(self, guest: BuildRoot) -> None:
        import_image(guest, self._built_image(guest), self.architecture, for_lithos=self.lithos_config)

    def split(self, guest: BuildRoot) -> Parts:
        image = self._built_image(guest)
        parts, _ = split_import(image, self.architecture)

        def finish(root: BuildRoot) -> None:
            tools = guest.state.tools
            root.state.tools |= {name: tools[name] for name in (DOWNLOADS, _TRIGGERS, FOUNDATIONS) if name in tools}
            self._record(read_layout(image, self.architecture).config, root)

        return parts, finish

    def _record(self, config: RuntimeConfig, guest: BuildRoot) -> None:
        guest.state.tools.pop(FOUNDATIONS, None)  # later steps depend only on the result
        record_config(Layout([], [], config), self.architecture, guest, for_lithos=self.lithos_config)

    def direct_copy(self, files: ProjectFiles, counts: CacheInputs) -> DirectCopy | None:
        parsed = self._parse(files)
        if not (found := find_final_copies(parsed)) or self._built(parsed):
            return None
        context = None
        if found[0].stage is None:
            context = FinalCopies(found, ContextSource(self._select_context(files, parsed), counts["files"]))

        def plan(guest: BuildRoot, source: ProjectFiles) -> CopyPlan:
            copies = context or FinalCopies(found, StageSource(source, [one for copy in found for one in copy.sources]))
            return copies.plan(guest.root, guest.state.image_config.working_dir or "/")

        return DirectCopy(plan, lambda guest: self._record(guest.state.image_config, guest), context is None)

    def _built_image(self, guest: BuildRoot) -> Path:
        """Return the directory of the built image, which lasts until the step ends."""
        fetched = guest.fetch()
        if fetched is None:
            raise NotPlannable
        if isinstance(fetched, list):
            return self._build_with_buildah(guest, fetched, guest.counted, guest.container)
        self._check_unchanged(guest, guest.counted, msgspec.json.decode(Path(fetched["inputs"]).read_bytes()))
        guest.tell(notice("built with docker"))
        guest.pulled += msgspec.convert(fetched["pulled"], list[PulledImage])
        if fetched["downloads"]:
            guest.state.tools[DOWNLOADS] = {}
        if fetched["triggers"]:
            guest.state.tools[_TRIGGERS] = {}
        guest.state.tools[FOUNDATIONS] = fetched.get("foundations", {})
        return Path(fetched["image"])

    def _run_docker(self, fetcher: Fetcher, files: ProjectFiles, owner: str) -> dict[str, Any]:
        """Build a copy of the context, so that Docker sees exactly what the cache key covers.

        `owner` is the container's name, followed by those of the `built_contexts` that lead to this step.
        """
        from manor.vagga.inputs import docker_engine

        parsed = self._parse(files)
        if not is_quiet():
            print(notice("building with docker"), file=sys.stderr, flush=True)
        job, inputs = fetcher.own_directory(), self.counts(files)
        (job / "inputs.json").write_bytes(msgspec.json.encode(inputs))
        context = self._copy_context(files, parsed, job)
        (job / "Dockerfile").write_text(self._text(files))
        (job / "Dockerfile.dockerignore").write_text("# The copy is already filtered.\n")
        options = [f"--platform=linux/{self.architecture or host_architecture()}", f"--file={job}/Dockerfile"]
        options += [f"--target={target}"] if (target := self._target(files)) else []
        options += [f"--build-arg={name}={value}" for name, value in self.args.items()]
        others = self._copy_others(files, job)
        options += [f"--build-context={name}={job / path}" for name, path in others.items()]
        context_name = docker_engine.context_name(files.root, context[0].place, others)
        main_context = (job / "project" / context[0].place).rename(job / context_name)
        pins = self._docker_pins(fetcher, parsed)
        pulled = msgspec.to_builtins([*pins.values()])
        built = self._built(parsed)
        downloads = False
        triggers = self._may_run_triggers(fetcher, parsed, pins)
        uses_tags = bool(built) and not docker_engine.reads_layouts()
        for number, (image, step) in enumerate(built.items()):
            base = step._run_docker(fetcher, files, f"{owner} {image.name}")
            if uses_tags:
                source = f"{IMAGE_CONTEXT}{base['tag']}"
            else:
                digest = link_as_layout(Path(base["image"]), job / f"base{number}")
                source = f"oci-layout://{job}/base{number}@{digest}"
            options.append(f"--build-context={short_name(image.name)}={source}")
            pulled += base["pulled"]
            downloads |= base["downloads"]
            triggers |= base["triggers"] or bool(step._parse(files).triggers())
        if fetcher.refresh_before > 0:
            unpinned = [self._source(image) for image in self._pulled(parsed) if image.name not in pins]
            options += docker_engine.refresh_bases(unpinned, uses_tags=uses_tags)
        pinned = {name: f"{pin.name}@{pin.digest}" for name, pin in pins.items()}
        replaced = self.image_contexts | pinned
        options += [f"--build-context={short_name(name)}={IMAGE_CONTEXT}{image}" for name, image in replaced.items()]
        with self._with_secrets(fetcher.settings) as settings, self._rebuild_with_docker(fetcher, owner) as is_new:
            options += ["--no-cache"] * (fetcher.force or is_new)
            paths = {name: expanded(file) for name, file in settings.build_secrets.items()}
            options += [f"--secret=id={name},src={path}" for name, path in paths.items()]
            options += [f"--ssh={name}={path}" for name, path in self._ssh_paths(settings, parsed).items()]
            options.append(str(main_context))
            masked = read_secrets(paths.values())
            tag = None
            added: list[str] = []
            label = label_of(fetcher.container)
            rewrite = BuildKitProgress(label, self.file, parsed).rewrite if label else None
            with fetcher.kept_layout(self._layout_name(files)) as layout:
                if docker_engine.exports_layouts():
                    docker_engine.build_into_layout(
                        options, masked, layout, self.architecture, job / "image", added.append, rewrite
                    )
                else:
                    build = docker_engine.tagged_build(options, masked, job / "image", layout, added.append, rewrite)
                    tag = fetcher.held.enter_context(build)
        result = {"image": str(job / "image"), "inputs": str(job / "inputs.json"), "triggers": triggers}
        return {**result, "pulled": pulled, "tag": tag, "downloads": downloads or may_download(added)}

    def _may_run_triggers(self, fetcher: Fetcher, parsed: ParsedDockerfile, pins: Mapping[str, PulledImage]) -> bool:
        """Return False only if the images that Docker pulls for this build are known to have no ONBUILD."""
        from manor.vagga.inputs.registry_tags import may_have_triggers

        return any(may_have_triggers(fetcher, *self._source(one), pins.get(one.name)) for one in self._pulled(parsed))

    def _rebuild_with_docker(self, fetcher: Fetcher, owner: str) -> contextlib.AbstractContextManager[bool]:
        """Return a context for the build, which yields whether the selected builder has yet to act on `rebuild`."""
        from manor.vagga.inputs.docker_engine import builder_identity

        if not self.rebuild:
            return contextlib.nullcontext(False)
        return fetcher.rebuild_once(f"{self._build_name} {owner} {builder_identity()}", self.rebuild)

    @contextlib.contextmanager
    def _with_secrets(self, settings: Settings) -> Iterator[Settings]:
        """Yield the settings with this step's secrets added as private files, so that output is masked for them too."""
        if not self.secrets:
            remove_abandoned()
            yield settings
            return
        credentials = BuildCredentials.from_environment()
        with private_directory() as directory:
            files = {target: f"{directory}/{target}" for target in self.secrets}
            for target, name in self.secrets.items():
                Path(files[target]).write_bytes(credentials.secret(name))
            yield msgspec.structs.replace(settings, build_secrets=settings.build_secrets | files)

    def _ssh_paths(self, settings: Settings, parsed: ParsedDockerfile) -> dict[str, str]:
        """Return the agent socket or key for each id. There are none unless a RUN mounts one."""
        if not parsed.uses_ssh:
            return {}
        agent = os.environ.get("SSH_AUTH_SOCK") if settings.forward_ssh_agent else None
        granted = {target: BuildCredentials.from_environment().ssh_path(name) for target, name in self.ssh.items()}
        return ({"default": agent} if agent else {}) | granted

    def _build_with_buildah(self, guest: BuildRoot, fetched: list[Any], counted: Mapping[str, Any], owner: str) -> Path:
        with self._built_by_buildah(guest, fetched, counted, owner) as built:
            export = KeptLayout(built.cache / "export", is_fresh=guest.force or guest.refresh_before > 0)
            export.skip_layers(built.base_layers)
            run_sandboxed(guest, built.cache, built.job, [["sh", "-ec", EXPORT_SCRIPT]], {})
            refuse_link(config := built.job / "config.json")
            result = guest.own_directory(built.job.parent) / "image"
            exported = export.take_image(self.architecture, result, built.complete_config(config))
            restore_holes(exported, built.cache / "storage", has_new_base=built.has_new_base)
        return result

    @contextlib.contextmanager
    def _built_by_buildah(
        self, guest: BuildRoot, fetched: list[Any], counted: Mapping[str, Any], owner: str
    ) -> Iterator[_BuildahResult]:
        parsed = self._parse(guest.files)
        places = {BaseImage(name, architecture): place for name, architecture, place in fetched}
        if places.keys() != parsed.images.keys():
            raise InputChanged(f"`{self.file}` keeps changing during the build; run it again when it is stable")
        bases = {image: Path(places[image]) for image in self._pulled(parsed)}
        for image, place in bases.items():
            note_pull(guest, place, *self._source(image), self.pins)
        settings = guest.settings
        for image, step in self._built(parsed).items():
            inputs = counted["built"][image.name]
            bases[image] = step._build_with_buildah(guest, places[image], inputs, f"{owner} {image.name}")
            guest.settings = settings  # without that build's secrets
        with (
            self._with_secrets(settings) as guest.settings,
            self._run_buildah(guest, parsed, bases, counted, owner) as built,
        ):
            yield built

    @contextlib.contextmanager
    def _run_buildah(
        self,
        guest: BuildRoot,
        parsed: ParsedDockerfile,
        bases: Mapping[BaseImage, Path],
        counted: Mapping[str, Any],
        owner: str,
    ) -> Iterator[_BuildahResult]:
        version = _buildah_version()
        guest.tell(notice("building with buildah"))
        job = guest.own_directory(guest.cache("buildah"))
        context = self._copy_context(guest.files, parsed, job)
        others = self._copy_others(guest.files, job)
        self._check_unchanged(guest, counted, self.counts(guest.files.again()))

        rebuild = rebuild_key(guest, self.file, self._build_name, self.rebuild)
        names = {}
        linked = guest.own_directory(job.parent)
        for number, (image, place) in enumerate(bases.items()):
            link_for_buildah(place, image.architecture or self.architecture, linked / str(number), self.args, rebuild)
            names[image] = f"localhost/{number}-{'-'.join(re.findall('[a-z0-9]+', image.name.lower()[:80]))}"
        options, shared = _credential_options(guest, self._ssh_paths(guest.settings, parsed), uses_ssh=parsed.uses_ssh)
        options += [f"--build-context={name}=/job/{path}" for name, path in others.items()]
        prologue = [f"ARG {name}={CA_BUNDLE}" for name in CERTIFICATE_VARIABLES if guest.settings.certificates]
        # With this, Python validates byte code by hash. By default it uses file times, which only Compose images keep.
        prologue.append(f"ARG SOURCE_DATE_EPOCH={EPOCH_MIN}")
        prologue += [f"ARG VAGGA_REBUILD={rebuild}"] * bool(rebuild)  # for stages without a base image
        (job / "staged").mkdir()
        configs = {
            image: read_layout(place, image.architecture or self.architecture).config for image, place in bases.items()
        }
        staged = StagedContext(job / "project" / context[0].place, job.resolve() / "staged")
        if triggers := [one for place in linked.glob("[0-9]*") for one in read_triggers(place)]:
            guest.state.tools[_TRIGGERS] = {}
        if may_download(triggers):
            guest.state.tools[DOWNLOADS] = {}
        downloads = parsed.may_download or DOWNLOADS in guest.state.tools
        mount_keys = MountKeys(counted, context, _image_dependencies(names, linked), downloads)
        translation = Translation(parsed, configs, staged, version, mount_keys)
        rendered = parsed.render_lines(names, prologue=prologue, rewriter=translation)
        text, final_settings = split_final_settings(join_lines(rendered))
        if parsed.triggers():
            final_settings["OnBuild"] = parsed.triggers()
        label = label_of(guest.container)
        rewrite = BuildahProgress(label, self.file, parsed, rendered).rewrite if label else None
        (job / "Dockerfile").write_text(text)
        shared[SCRIPTS] = str(job / "staged")
        options.append(f"--build-context={STAGED}=/job/staged")
        # buildah would set TARGETARCH and its kin from each stage's own platform.
        declared = {name: value for name, value in parsed.given_args.items() if name in self.args or name in text}
        options += [f"--build-arg={name}={value}" for name, value in declared.items()]
        options += [f"--arch={self.architecture}"] * bool(self.architecture)
        options += ["--no-cache"] * guest.force
        options += ["--rm=false", "--force-rm=false"]  # `trim_cache` deletes the containers, once the image is ready
        # Only Docker's format has HEALTHCHECK and SHELL.
        build = ["buildah", "build", "--layers", "--format=docker", "--pull-never", "--network=host", *options]
        build += ["--ignorefile=/etc/containers/ignore", "--file=/job/Dockerfile", f"--blob-cache=/cache/{COMMITTED}"]
        directory = f"/job/project/{context[0].place}"
        commands = []
        for stage in () if guest.force else translation.built_first:
            commands.append([*build, f"--target={stage}", "--iidfile=/job/id", directory])
            commands.append(["sh", "-ec", f'sed -i "s/{id_placeholder(stage)}/-$(cat /job/id)/" /job/Dockerfile'])
        commands.append([*build, f"--tag={RESULT_TAG}", directory])
        base_layers = dict(layer for place in linked.glob("[0-9]*") for layer in gzipped_layers(place).items())
        base_tags = [f"{name}:latest" for name in names.values()]
        variant = f"{self.target} {self.architecture}"
        with locked_cache(guest, self.file, is_fresh=guest.force) as cache:
            has_new_base = not stored_diff_ids(cache).issuperset(base_layers)
            imports = [
                ["skopeo", "copy", "--quiet", f"dir:/bases/{number}", f"containers-storage:{tag}"]
                for number, tag in enumerate(base_tags)
                if not has_image(cache, tag, linked / str(number))
            ]
            try:
                steps = run_sandboxed(guest, cache, job, imports + commands, {"/bases": str(linked), **shared}, rewrite)
            except BuildahFailed as error:
                with contextlib.suppress(OSError):  # the disk may be full
                    record_failure(cache, variant, [*error.steps, *base_tags], owner)
                raise
            record_build(cache, variant, [*steps.ids, *base_tags, RESULT_TAG] if steps.ids else [], owner)
            layers = {name[:ID_DIGITS]: layer for name, layer in top_layers(cache).items()}
            made = {parsed.stage_at(at): layers[run] for at, run in steps.last_runs.items() if run in layers}
            guest.state.tools[FOUNDATIONS] = made | {image.key: image_id(place) for image, place in bases.items()}
            complete = partial(_completed, final_settings, parsed.start_interval_s, translation)
            yield _BuildahResult(cache, job, base_layers, has_new_base, complete)

    def _check_unchanged(self, guest: BuildRoot, counted: Mapping[str, Any], inputs: Mapping[str, Any]) -> None:
        if inputs == counted:
            return
        parsed = self._parse(guest.files)
        require_same_inputs(counted, inputs, ContextReads(parsed, self._select_context(guest.files, parsed)))
        for image, step in self._built(parsed).items():
            step._check_unchanged(guest, counted["built"][image.name], inputs["built"][image.name])

    def _found_file(self, files: ProjectFiles) -> str:
        if self.text or files.exists(self.file):
            return self.file
        return os.path.relpath(find_dockerfile(str(files.root / self.file)), files.root)

    def _text(self, files: ProjectFiles) -> str:
        return self.text or files.text(self._found_file(files))

    def _parse(self, files: ProjectFiles) -> ParsedDockerfile:
        setting = BuildSetting(self.architecture, None, self.contexts, self.image_contexts, self.built_contexts)
        parsed = read_dockerfile(self._text(files), self._found_file(files), self._target(files), self.args, setting)
        for image, line in parsed.images.items():
            if problem := image_problem(self._reference(image)):
                raise ConfigurationError(f"{self.file}:{line}:1: {problem}")
        return parsed

    def _pulled(self, parsed: ParsedDockerfile) -> list[BaseImage]:
        return [image for image in parsed.images if image.name not in self.built_contexts]

    def _built(self, parsed: ParsedDockerfile) -> dict[BaseImage, Dockerfile]:
        """Return the steps of those `built_contexts` that the Dockerfile uses."""
        steps = {}
        for image in (image for image in parsed.images if image.name in self.built_contexts):
            architecture = without_variant(image.architecture) if image.architecture else self.architecture
            step = self.built_contexts[image.name]
            steps[image] = msgspec.structs.replace(step, architecture=architecture, pins=self.pins)
        return steps

    def _reference(self, image: BaseImage) -> str:
        return image_reference(self.image_contexts.get(image.name, image.name))

    def _source(self, image: BaseImage) -> tuple[str, str | None]:
        """Return a base image's reference and architecture."""
        return self._reference(image), image.architecture or self.architecture

    def _docker_pins(self, fetcher: Fetcher, parsed: ParsedDockerfile) -> dict[str, PulledImage]:
        """Return the base images' pins, except where a name has several meanings: Docker replaces all of them."""
        from manor.vagga.inputs.registry_tags import pin_for_docker

        names = [image.name for image in parsed.images]
        pins = {}
        for image in (image for image in self._pulled(parsed) if names.count(image.name) == 1):
            if parsed.has_stage_like(image):
                continue
            if pin := find_pin(self.pins, *self._source(image)) or pin_for_docker(fetcher, *self._source(image)):
                pins[image.name] = pin
        return pins

    def _select_context(self, files: ProjectFiles, parsed: ParsedDockerfile) -> list[SelectedFile]:
        directory = self.context or os.path.dirname(self.file)
        return select_context(files, directory, f"{self._found_file(files)}.dockerignore", parsed=parsed)

    def _sample_mode(self, files: ProjectFiles) -> int:
        """Return a mode that shows the checkout's umask: the Dockerfile's, or without a file the context's."""
        path = (self.context or os.path.dirname(self.file)) if self.text else self._found_file(files)
        return files.behind_links(path).stat.st_mode

    def _copy_context(self, files: ProjectFiles, parsed: ParsedDockerfile, job: Path) -> list[SelectedFile]:
        context = self._select_context(files, parsed)
        copy_context(files, context, parsed, job / "project")
        restore_modes(context, self._sample_mode(files), job / "project")
        return context

    def _select_others(self, files: ProjectFiles) -> dict[str, list[SelectedFile]]:
        return {name: select_context(files, path) for name, path in self.contexts.items()}

    def _copy_others(self, files: ProjectFiles, job: Path) -> dict[str, str]:
        """Copy the additional contexts, and return their paths below `job`."""
        paths = {}
        for number, (name, found) in enumerate(self._select_others(files).items()):
            (job / f"context{number}").mkdir()
            copy_inputs(files, found, job / f"context{number}")
            restore_modes(found, self._sample_mode(files), job / f"context{number}")
            paths[name] = os.path.normpath(f"context{number}/{found[0].place}")
        return paths


def _completed(final: FinalSettings, start_interval_s: float | None, translation: Translation, config: Path) -> bytes:
    """Put what buildah was not given into the image's config, and remove what it was given in addition."""
    document = json.loads(config.read_bytes())
    settings = document["config"]
    settings.update(final)
    if start_interval_s is not None:
        settings.setdefault("Healthcheck", {})["StartInterval"] = round(start_interval_s * 1e9)
    if extra := translation.extra_variables:
        settings["Env"] = [pair for pair in settings["Env"] if pair.partition("=")[0] not in extra]
    if volumes := translation.volumes:
        settings["Volumes"] = {path: {} for path in sorted(volumes.union(settings.get("Volumes") or ()))}
    return json.dumps(document).encode()


def _image_dependencies(names: Mapping[BaseImage, str], linked: Path) -> dict[BaseImage, Dependencies]:
    """Identify the base images in `linked` by their blobs, under both of their names."""
    images = {}
    for number, (image, local_name) in enumerate(names.items()):
        place = linked / str(number)
        digest = short_digest(sorted(os.listdir(place)))
        images[image] = images[BaseImage(local_name)] = Dependencies(digest, is_complete=not has_triggers(place))
    return images


def _buildah_version() -> tuple[int, ...]:
    if (program := shutil.which("buildah", path=PATH)) is None:
        raise PreparationError("`buildah` is not installed; install the package `buildah`")
    output = subprocess.run([program, "--version"], capture_output=True, text=True, check=False).stdout
    found = re.search(r"([0-9]+)\.([0-9]+)", output)
    return tuple(map(int, found.groups())) if found else HEREDOCS_SINCE


def _credential_options(
    guest: BuildRoot, ssh: Mapping[str, str], *, uses_ssh: bool
) -> tuple[list[str], dict[str, str]]:
    """Return buildah's options for what the settings share with builds, and the mounts behind them."""
    settings = guest.settings
    options = [f"--secret=id={name},src=/secrets/{name}" for name in settings.build_secrets]
    mounts = {f"/secrets/{name}": expanded(file) for name, file in settings.build_secrets.items()}
    if settings.certificates:
        mounts[CA_BUNDLE] = settings.certificates
    options += [f"--ssh={name}=/ssh/{name}" for name in ssh]
    mounts |= {f"/ssh/{name}": path for name, path in ssh.items()}
    if uses_ssh and not ssh:
        guest.tell(
            notice("`--mount=type=ssh` needs a running ssh-agent and `forward-ssh-agent: true` in your settings")
        )
    return options, mounts
