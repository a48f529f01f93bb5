"""`!Dockerfile`: build an image with rootless buildah, then import it like `!Image`.

vagga fetches the base images itself, with the user's registry logins, and copies the context. buildah can therefore
run in a sandbox without the user's files, which matters because its `chroot` isolation is not a security boundary.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import shlex
import shutil
import stat
import subprocess
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Final

from manor.container.launch import BWRAP
from manor.kernel.files import remove_tree
from manor.vagga.errors import ConfigurationError, PreparationError, StepFailed
from manor.vagga.image_store.oci_layout import BLOBS, host_architecture, link_for_buildah, link_image, read_layout
from manor.vagga.image_store.sparse import size_of
from manor.vagga.image_store.store import LAST_USE, exclusive_lock, refuse_link
from manor.vagga.inputs.dockerfile_syntax import BaseImage, ParsedDockerfile
from manor.vagga.inputs.dockerfile_translation import SCRIPTS, STAGED, Translation
from manor.vagga.inputs.dockerignore import DockerIgnore
from manor.vagga.inputs.downloads import Fetcher, image_cache_inputs, image_problem, image_reference
from manor.vagga.inputs.file_digests import ProjectFiles, SelectedFile
from manor.vagga.inputs.path_rules import ProjectPath, normal
from manor.vagga.inputs.staged_context import StagedContext
from manor.vagga.settings import LAYERS_MAX_BYTES, expanded
from manor.vagga.steps.build_root import CERTIFICATE_VARIABLES, EPOCH_MIN, HOST_FILES, PATH
from manor.vagga.steps.files import InputChanged, check_unchanged, copy_inputs
from manor.vagga.steps.image import IMPORT_FORMAT, Architecture, import_image, split_import
from manor.vagga.steps.step import Action, CacheInputs, Step, content_fields

if TYPE_CHECKING:
    from manor.vagga.steps.build_root import BuildRoot

HEREDOCS_SINCE: Final = (1, 33)
RESULT: Final = "containers-storage:localhost/result"
CA_BUNDLE: Final = "/dev/.ca-bundle"  # RUN sees the sandbox's /dev, so no mount point is left in the image
SYSTEM: Final = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/sys", "/etc/ssl/certs", "/etc/ld.so.cache", *HOST_FILES)
SANDBOX_FILES: Final = {
    "passwd": "root:x:0:0::/job:/bin/sh\n",
    "group": "root:x:0:\n",
    "subuid": "root:1:65535\n",
    "subgid": "root:1:65535\n",
    "containers/policy.json": '{"default": [{"type": "insecureAcceptAnything"}]}',  # skopeo has applied the user's
    "containers/storage.conf": '[storage]\ndriver = "overlay"\ngraphroot = "/cache/storage"\nrunroot = "/job/run"\n',
    "containers/containers.conf": (
        '[engine]\nhelper_binaries_dir = ["/etc/containers"]\n'
        '[network]\nnetwork_backend = "netavark"\nnetwork_config_dir = "/job/network"\n'
    ),
    "containers/netavark": "",  # buildah insists on finding it, but does not run it for the host's network
    "containers/ignore": "",
}
SANDBOX_ENVIRON: Final = {
    "HOME": "/job",
    "TMPDIR": "/cache/tmp",  # also holds `--mount=type=cache`
    "XDG_RUNTIME_DIR": "/run",
    "CONTAINERS_STORAGE_CONF": "/etc/containers/storage.conf",
    "BUILDAH_ISOLATION": "chroot",
    "_CONTAINERS_USERNS_CONFIGURED": "done",  # rootless, and already inside its user namespace
}


class Dockerfile(Step, frozen=True, kw_only=True):
    """The image that a Dockerfile describes. `context` defaults to the directory of `path`, and the reverse."""

    content: ClassVar[str] = "path"
    content_or_mapping: ClassVar[bool] = True
    remote: ClassVar[bool] = True
    layer_format: ClassVar[int] = 1

    path: ProjectPath | None = None
    text: str | None = None
    context: ProjectPath | None = None
    target: str | None = None
    args: dict[str, str] = {}  # noqa: RUF012  # msgspec copies it
    architecture: Architecture | None = None
    lithos_config: bool = True

    @property
    def words(self) -> str:
        return self._file

    @property
    def _file(self) -> str:
        return os.path.normpath(self.path or f"{self.context or '.'}/Dockerfile")

    def counts(self, files: ProjectFiles) -> CacheInputs:
        return {
            "format": IMPORT_FORMAT,
            "dockerfile": self.text or files.content(files.behind_links(self._file)),
            "target": self.target,
            "args": {name: hashlib.sha256(value.encode()).hexdigest() for name, value in self.args.items()},
            "architecture": self.architecture,
            # Without this, an image that was cached with the builder's own TARGETARCH would be used again.
            **({"cross": True} if self.architecture not in (None, host_architecture()) else {}),
            **({} if self.lithos_config else {"lithos_config": False}),
            "images": [image_cache_inputs(image_reference(image.name), files) for image in self._parse(files).images],
            "files": content_fields(files, self._select_context(files)),
        }

    def fetch(self, fetcher: Fetcher) -> Any:
        return [
            [*image, str(fetcher.image(image_reference(image.name), image.architecture or self.architecture))]
            for image in self._parse(ProjectFiles(fetcher.files.root)).images
        ]

    def build(self, guest: BuildRoot) -> None:
        import_image(guest, self._run_buildah(guest), self.architecture, for_lithos=self.lithos_config)

    def split(self, guest: BuildRoot) -> tuple[list[tuple[CacheInputs, Action]], Action]:
        return split_import(self._run_buildah(guest), self.architecture, for_lithos=self.lithos_config)

    def _run_buildah(self, guest: BuildRoot) -> Path:
        """Return the directory of the built image, which lasts until the step ends."""
        parsed = self._parse(guest.files)
        version = _buildah_version()
        bases = {BaseImage(name, architecture): Path(place) for name, architecture, place in guest.fetch()}
        if bases.keys() != parsed.images.keys():
            raise InputChanged(f"`{self._file}` keeps changing during the build; run it again when it is stable")
        job = guest.own_directory(guest.cache("buildah"))
        context = self._select_context(guest.files)
        (job / "project").mkdir()
        copy_inputs(guest.files, context, job / "project")
        check_unchanged(self, guest)

        commands, names, linked = [], {}, guest.own_directory(job.parent)
        for number, (image, place) in enumerate(bases.items()):
            link_for_buildah(place, image.architecture or self.architecture, linked / str(number))
            names[image] = f"localhost/{number}-{'-'.join(re.findall('[a-z0-9]+', image.name.lower()[:80]))}"
            commands.append(["skopeo", "copy", "--quiet", f"dir:/bases/{number}", f"containers-storage:{names[image]}"])
        options, shared = _credential_options(guest, uses_ssh=parsed.uses_ssh)
        prologue = [f"ARG {name}={CA_BUNDLE}" for name in CERTIFICATE_VARIABLES if guest.settings.certificates]
        # With this, Python validates byte code by hash. By default it uses file times, which only Compose images keep.
        prologue.append(f"ARG SOURCE_DATE_EPOCH={EPOCH_MIN}")
        (job / "staged").mkdir()
        configs = {
            image: read_layout(place, image.architecture or self.architecture).config for image, place in bases.items()
        }
        staged = StagedContext(job / "project" / context[0].place, job.resolve() / "staged")
        translation = Translation(parsed, configs, staged, version)
        text = parsed.render(names, partial(_mount_digest, guest, linked), prologue, translation)
        (job / "Dockerfile").write_text(text)
        shared[SCRIPTS] = str(job / "staged")
        options.append(f"--build-context={STAGED}=/job/staged")
        # buildah would set TARGETARCH and its kin from each stage's own platform.
        declared = {name: value for name, value in parsed.given_args.items() if name in self.args or name in text}
        options += [f"--build-arg={name}={value}" for name, value in declared.items()]
        options += [f"--arch={self.architecture}"] * bool(self.architecture) + ["--no-cache"] * guest.force
        commands += [
            # Only Docker's format has HEALTHCHECK and SHELL.
            ["buildah", "build", "--layers", "--format=docker", "--pull-never", "--network=host", *options,
             "--ignorefile=/etc/containers/ignore", "--file=/job/Dockerfile", "--tag=localhost/result",
             f"/job/project/{context[0].place}"],
            # The layout is kept, so only new layers are written. Its config is converted, so get the original too.
            ["skopeo", "copy", "--quiet", "--dest-oci-accept-uncompressed-layers", RESULT, "oci:/cache/export:result"],
            ["sh", "-c", f"skopeo inspect --raw --config {RESULT} > /job/config.json"],
        ]  # fmt: skip
        result = guest.own_directory(job.parent) / "image"
        with _layer_cache(guest, self._file) as cache:
            refuse_link(export := cache / "export")
            remove_tree(export if guest.force or guest.refresh_before else export / "index.json")
            _run_sandboxed(guest, cache, job, commands, {"/bases": str(linked), **shared})
            for path in (export, job / "config.json"):
                refuse_link(path)
            config = _completed((job / "config.json").read_bytes(), parsed.start_interval_s, translation.volumes)
            link_image(export, self.architecture, config, result)
            for name in set(os.listdir(export / BLOBS)) - set(os.listdir(result)):
                remove_tree(export / BLOBS / name)
        return result

    def _parse(self, files: ProjectFiles) -> ParsedDockerfile:
        args: dict[str, str] = {}
        for side, name in (("BUILD", host_architecture()), ("TARGET", self.architecture or host_architecture())):
            args |= {f"{side}PLATFORM": f"linux/{name}", f"{side}OS": "linux", f"{side}ARCH": name}
        parsed = ParsedDockerfile(self.text or files.text(self._file), self._file, self.target, args | self.args)
        for image, line in parsed.images.items():
            if problem := image_problem(image_reference(image.name)):
                raise ConfigurationError(f"{self._file}:{line}:1: {problem}")
        return parsed

    def _select_context(self, files: ProjectFiles) -> list[SelectedFile]:
        top = files.behind_links(self.context or os.path.dirname(self._file))
        if top.kind != stat.S_IFDIR:
            raise ConfigurationError(f"the build context `{top.place}` is not a directory; correct `context`")
        ignore = next(filter(files.exists, (f"{self._file}.dockerignore", f"{top.place}/.dockerignore")), None)
        found = files.select(top.place, DockerIgnore(files.text(ignore), ignore) if ignore else DockerIgnore(""))
        return [one for one in found if one.kind in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK)]


def _completed(config: bytes, start_interval_s: float | None, volumes: set[str]) -> bytes:
    """Put what buildah was not given into the image's config."""
    document = json.loads(config)
    settings = document["config"]
    if start_interval_s is not None:
        settings.setdefault("Healthcheck", {})["StartInterval"] = round(start_interval_s * 1e9)
    if volumes:
        settings["Volumes"] = {path: {} for path in sorted(volumes.union(settings.get("Volumes") or ()))}
    return json.dumps(document).encode()


def _mount_digest(guest: BuildRoot, bases: Path, source: str | None) -> str:
    """Hash the context's files at `source`. For any other source, hash all inputs of the build."""
    path = normal(source or "").rstrip("/")
    files = [entry for entry in guest.counted["files"] if source and f"/{entry[0]}/".startswith(f"{path}/")]
    is_symlink = files and len(files[0]) > 1 and not re.fullmatch("[0-9a-f]{64}", files[0][-1])
    inputs = files if files and not is_symlink else [guest.counted, sorted(blob.name for blob in bases.glob("*/*"))]
    return hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]


def _buildah_version() -> tuple[int, ...]:
    if (program := shutil.which("buildah", path=PATH)) is None:
        raise PreparationError("`buildah` is not installed; install the package `buildah`")
    output = subprocess.run([program, "--version"], capture_output=True, text=True, check=False).stdout
    found = re.search(r"([0-9]+)\.([0-9]+)", output)
    return tuple(map(int, found.groups())) if found else HEREDOCS_SINCE


def _credential_options(guest: BuildRoot, *, uses_ssh: bool) -> tuple[list[str], dict[str, str]]:
    """Return buildah's options for what the settings share with builds, and the mounts behind them."""
    settings = guest.settings
    options = [f"--secret=id={name},src=/secrets/{name}" for name in settings.build_secrets]
    mounts = {f"/secrets/{name}": expanded(file) for name, file in settings.build_secrets.items()}
    if settings.certificates:
        mounts[CA_BUNDLE] = settings.certificates
    if uses_ssh and settings.forward_ssh_agent and (agent := os.environ.get("SSH_AUTH_SOCK")):
        options.append("--ssh=default=/ssh-agent")
        mounts["/ssh-agent"] = agent
    elif uses_ssh:
        guest.tell("vagga: `--mount=type=ssh` needs a running ssh-agent and `forward-ssh-agent: true` in your settings")
    return options, mounts


@contextlib.contextmanager
def _layer_cache(guest: BuildRoot, file: str) -> Iterator[Path]:
    """Lock the directory in which buildah keeps this Dockerfile's layers."""
    owner = f"{guest.files.root / file} {Path('/proc/self/uid_map').read_text()}"
    entry = guest.cache(f"buildah/{hashlib.sha256(os.fsencode(owner)).hexdigest()[:24]}")
    with exclusive_lock(entry / LAST_USE, f"builds {file}"):
        limit = LAYERS_MAX_BYTES if guest.settings.layers_max_size is None else guest.settings.layers_max_size
        if limit and size_of(entry) > limit:
            remove_tree(entry / "data")
        yield guest.cache(f"buildah/{entry.name}/data/tmp").parent


def _run_sandboxed(
    guest: BuildRoot, cache: Path, job: Path, commands: Sequence[Sequence[str]], mounts: dict[str, str]
) -> None:
    """Run commands with the host's programs, the job directory, this Dockerfile's layer cache and read-only mounts."""
    (job / "etc/containers").mkdir(parents=True)
    for name, text in SANDBOX_FILES.items():
        (job / "etc" / name).write_text(text)
    (job / "etc/containers/netavark").chmod(0o755)
    (job / "script").write_text("".join(f"{shlex.join(words)}\n" for words in commands))
    words = [BWRAP, "--cap-add", "ALL", "--unshare-pid", "--unshare-ipc", "--new-session", "--chdir", "/"]
    words += ["--proc", "/proc", "--dev", "/dev", "--dir", "/run", "--dir", "/tmp"]
    words += ["--bind", str(job), "/job", "--bind", str(cache), "/cache", "--bind", str(job / "etc"), "/etc"]
    words += ["--symlink", "/cache/tmp", "/var/tmp"]
    words += [word for path in SYSTEM for word in ("--ro-bind-try", path, path)]
    words += [word for path, host in mounts.items() for word in ("--ro-bind", host, path)]
    environ = SANDBOX_ENVIRON | ({"SSL_CERT_FILE": CA_BUNDLE} if CA_BUNDLE in mounts else {})
    try:
        guest.run_on_host([*words, "/bin/sh", "-e", "/job/script"], environ=environ)
    except StepFailed as error:
        causes = re.findall(r"(?m)^Error: (.*)", error.output) or error.output.splitlines() or ["no output"]
        raise StepFailed(f"buildah failed: {causes[-1][:1000]}") from None
