"""Build and pull with the user's own Docker engine, through the `docker` program and so with its context and logins."""

from __future__ import annotations

import contextlib
import hashlib
import os
import posixpath
import re
import secrets
import subprocess
import sys
import tarfile
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO, Any, Final

import msgspec

from manor.config.program_errors import without_middle
from manor.host.kernel.files import remove_tree
from manor.host.kernel.holes import write_sparse
from manor.vagga.errors import PreparationError, StepFailed, is_quiet, warn
from manor.vagga.image_store.kept_layout import KeptLayout
from manor.vagga.image_store.layer_holes import dig_holes
from manor.vagga.image_store.oci_layout import BLOBS
from manor.vagga.image_store.platforms import host_architecture, without_variant
from manor.vagga.inputs.image_digests import DIGEST_FILE
from manor.vagga.inputs.image_references import short_name
from manor.vagga.inputs.push_receiver import PushReceiver
from manor.vagga.redaction import Redactor
from manor.vagga.warm_start.plan_cache import cache_directory

LAST_LINES: Final = 50
MEDIA_TYPE: Final = "application/vnd.docker"
SNAPSHOTTER: Final = "io.containerd.snapshotter.v1"
GZIP_MAGIC: Final = b"\x1f\x8b"
# This API version came with Docker 28.
_API_WITH_SAVE_PLATFORM: Final = (1, 48)
_SLOW_EXPORT_S: Final = 1.0
_PROBE_WITHIN_S: Final = 10.0
_ADD_STEP: Final = re.compile(r"(?m)^#\d+ \[[^]\n]*\] (?:ONBUILD )?(ADD .*)")

# This callback gets each ADD that BuildKit reports, including those from a base image's ONBUILD.
OnAdd = Callable[[str], None]


class IncompleteImage(PreparationError):
    """The containerd image store saved another platform, or left out a layer that it has in another compression."""


class _SavedImage(msgspec.Struct, rename="pascal"):
    """An entry of manifest.json in the output of `docker save`."""

    config: str
    layers: list[str] | None = None


class _Identity(msgspec.Struct, rename="pascal", frozen=True):
    """The builds that gave an image, and the repositories that it was pulled from or pushed to."""

    build: list[object] = []
    pull: list[object] = []


class _StoredImage(msgspec.Struct, rename="pascal"):
    """An entry in the output of `docker image inspect`."""

    id: str | None = None
    architecture: str = ""
    config: msgspec.Raw = msgspec.Raw()
    repo_digests: list[str] | None = None
    identity: _Identity = _Identity()

    @property
    def in_registries(self) -> list[str]:
        """Return its names with digests. The containerd store also lists them for an image that no registry has."""
        return [] if self.identity.build and not self.identity.pull else self.repo_digests or []


def pull_image(name: str, architecture: str | None, to: Path, *, refresh: bool) -> None:
    """Export an image to a new directory. As in Compose, one that the engine has is not pulled again."""
    wanted = architecture or host_architecture()
    pull_into_engine(name, wanted, refresh=refresh)
    _export_architecture(name, wanted, to)
    known_as = _inspect(name).in_registries
    if digests := [other.partition("@")[2] for other in known_as if _repository(other) == _repository(name)]:
        (to / DIGEST_FILE).write_text(digests[0])


def pull_into_engine(name: str, architecture: str | None, *, refresh: bool) -> None:
    """Pull an image that the engine lacks. `refresh` also pulls one that it has from a registry."""
    wanted = architecture or host_architecture()
    image = _inspect(name)
    is_present = image.architecture == wanted
    if not is_present or (refresh and image.in_registries):
        result = _docker("pull", "--quiet", f"--platform=linux/{wanted}", "--", name)
        if result.returncode:
            problem = f"`docker pull` failed: {_last_line(result.stderr)}"
            remedy = f"; to use the `{name}` that Docker has, leave out --pull or --refresh" if is_present else ""
            raise PreparationError(problem + remedy)


def refresh_bases(bases: Iterable[tuple[str, str | None]], *, uses_tags: bool) -> list[str]:
    """Return the options with which a build gets the newest of these references and architectures.

    Only `--pull` reaches a builder that has a store of its own, but it looks for each image in a registry.
    So if the build uses an image that only the engine has, pull the others here.
    """
    named = [(reference.removeprefix("docker://"), architecture) for reference, architecture in bases]
    stored = (_inspect(name) for name, _ in named)
    if not uses_tags and not any(image.architecture and not image.in_registries for image in stored):
        return ["--pull"]
    for name, architecture in named:
        pull_into_engine(name, architecture, refresh=True)
    return []


def _inspect(name: str) -> _StoredImage:
    """An image that the engine lacks has no architecture."""
    result = _docker("image", "inspect", "--", name)
    return _StoredImage() if result.returncode else msgspec.json.decode(result.stdout, type=list[_StoredImage])[0]


def find_image_id(name: str) -> str | None:
    return _inspect(name).id


def image_config(name: str) -> bytes | None:
    """Return the JSON config of an image that the engine has."""
    return bytes(_inspect(name).config) or None


def _repository(name: str) -> str:
    """Return an image's name without tag and digest, in the short form that Docker prints."""
    return short_name(re.sub(":[^/]*$", "", name.partition("@")[0]))


def exports_layouts() -> bool:
    """Return whether the engine has the containerd image store. The classic one can only save an image as a whole."""
    return SNAPSHOTTER in _docker("info", "--format={{range .DriverStatus}}{{index . 1}} {{end}}").stdout.split()


def reads_layouts() -> bool:
    """Return whether an OCI layout can be a build context. The engine's own builder needs the containerd store."""
    return exports_layouts() or not re.search(r"(?m)^Driver:\s+docker$", _docker("buildx", "inspect").stdout)


def builder_identity() -> str:
    """Return a text that tells the selected builder from others, which have their own caches."""
    names = re.findall(r"(?m)^Name:\s+(\S+)", _docker("buildx", "inspect").stdout)
    return " ".join([_docker("info", "--format={{.ID}} {{.Driver}}").stdout.strip(), *names])


def context_name(root: Path, place: str, others: Mapping[str, str]) -> str:
    """Return the name for the copy of a project's build context. `others` are the paths of its additional contexts.

    BuildKit remembers the files of all contexts under the main one's base name, and takes a file of the same path,
    size and time for unchanged. So the name must stay the same between builds, and differ between directories.
    """
    return f"context-{hashlib.sha256(ascii((str(root), place, others)).encode()).hexdigest()[:24]}"


def build_into_layout(
    arguments: Sequence[str],
    secret_values: Iterable[str],
    layout: KeptLayout,
    architecture: str | None,
    to: Path,
    on_add: OnAdd | None = None,
    rewrite: Callable[[bytes], bytes] | None = None,
) -> None:
    """Build and export with an engine that `exports_layouts`. It sends only the layers that `layout` lacks."""
    # Quotes are doubled, because the option is a line of CSV.
    destination = str(layout.directory).replace('"', '""')
    _build(
        [f'--output=type=oci,tar=false,compression=uncompressed,"dest={destination}"', *arguments],
        secret_values,
        on_add,
        rewrite,
    )
    for blob in layout.take_image(architecture, to):
        blob.chmod(0o644)
        dig_holes(str(blob))


@contextlib.contextmanager
def tagged_build(
    arguments: Sequence[str],
    secret_values: Iterable[str],
    to: Path,
    layout: KeptLayout | None = None,
    on_add: OnAdd | None = None,
    rewrite: Callable[[bytes], bytes] | None = None,
) -> Iterator[str]:
    """Run `docker buildx build`, export the image, and yield the tag that it has in the engine until the block ends.

    An engine that reaches our loopback pushes only the layers that `layout` lacks. Any other one saves them all, and so
    does a first build: it may be the only one, as in CI, and a push would compress the whole image.
    """
    tags = [f"manor-build:{secrets.token_hex(8)}"]
    with contextlib.ExitStack() as held:
        if layout is None or not layout.known:
            _build(["--load", f"--tag={tags[0]}", *arguments], secret_values, on_add, rewrite)
            held.callback(_docker, "image", "rm", *tags)
            _export(tags[0], to, layout=layout)
            yield tags[0]
            return
        receiver, id_file = PushReceiver(layout, to), to.with_name("image-id")
        tags.append(receiver.tag)
        options = ["--load", *(f"--tag={tag}" for tag in tags), f"--iidfile={id_file}"]
        with receiver.serving(), ThreadPoolExecutor() as pool:
            # Another machine's loopback may have something else on this port, which must not get the image.
            probe = pool.submit(_docker, "pull", "--quiet", receiver.tag, timeout_s=_PROBE_WITHIN_S)
            _build([*options, *arguments], secret_values, on_add, rewrite)
            held.callback(_docker, "image", "rm", *tags)
            is_pushed = probe.exception() is None and receiver.is_reached and _push(receiver, id_file, to, layout)
        if not is_pushed:
            remove_tree(to)
            began = time.monotonic()
            _export(tags[0], to, layout=layout)
            if (seconds := time.monotonic() - began) >= _SLOW_EXPORT_S:
                _suggest_faster_builder(seconds)
        yield tags[0]


def _push(receiver: PushReceiver, id_file: Path, to: Path, layout: KeptLayout) -> bool:
    """Get a built image as `read_saved_image` would. Returns False if a part of it has not arrived."""

    def blob(digest: str) -> Path:
        name = digest.removeprefix("sha256:")
        if not re.fullmatch("[0-9a-f]{64}", name) or not ((to / name).exists() or layout.link_known(name, to)):
            raise FileNotFoundError(name)
        return to / name

    to.mkdir()
    if _docker("push", "--quiet", receiver.tag).returncode:
        return False
    try:
        config = blob(id_file.read_text().strip())
        layers = list(map(blob, msgspec.json.decode(config.read_bytes())["rootfs"]["diff_ids"] or ()))
    except (FileNotFoundError, LookupError):
        return False
    _keep_only(to, config, layers, layout)
    receiver.remember()
    return True


def _suggest_faster_builder(seconds: float) -> None:
    """Tell each user once. The builder does not change by itself, because buildah lacks some of Docker's features."""
    if is_quiet() or (cache := cache_directory()) is None:
        return
    # If the marker file exists, the user has already been told.
    with contextlib.suppress(OSError):
        Path(cache, "classic-store-noticed").touch(exist_ok=False)
        warn(
            f"Docker cannot push to this computer's loopback, so it exported the whole image in {seconds:.1f} s;"
            " use `--builder buildah`, or Docker's containerd store: https://docs.docker.com/engine/storage/containerd/"
        )


def _build(
    arguments: Sequence[str],
    secret_values: Iterable[str],
    on_add: OnAdd | None,
    rewrite: Callable[[bytes], bytes] | None,
) -> None:
    command = ["docker", "buildx", "build", "--progress=plain", *arguments]
    variables = os.environ | {"BUILDX_NO_DEFAULT_ATTESTATIONS": "1", "BUILDX_GIT_INFO": "0"}
    # With Go's default, garbage collection is a quarter of the cost of receiving a layer.
    variables.setdefault("GOGC", "800")
    last: deque[str] = deque(maxlen=LAST_LINES)
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=variables
    ) as process:
        assert process.stdout is not None
        for block in Redactor(secret_values).stream(process.stdout):
            if on_add is not None:
                for instruction in _ADD_STEP.findall(block.decode(errors="replace")):
                    on_add(instruction)
            shown = block if rewrite is None else rewrite(block)
            last.extend(shown.decode(errors="replace").splitlines())
            if not is_quiet():
                sys.stderr.buffer.write(shown)
                sys.stderr.flush()
    if process.returncode:
        causes = [line for line in last if line.startswith("ERROR")] or list(last)
        tail = "".join(f"\n    {line}" for line in last) if is_quiet() else ""
        raise StepFailed(f"Docker failed: {_last_line(''.join(causes[-1:]))}{tail}")


def _export_architecture(name: str, architecture: str, to: Path) -> None:
    """Export one platform of an image. The containerd store keeps several under one name, and prefers its own."""
    if not exports_layouts():
        _export(name, to)
        return
    negotiated = _docker("version", "--format={{.Client.APIVersion}}").stdout
    can_choose = tuple(map(int, re.findall(r"\d+", negotiated)[:2])) >= _API_WITH_SAVE_PLATFORM
    _export(name, to, [f"--platform=linux/{architecture}"] if can_choose else [])
    digest = msgspec.json.decode((to / "manifest.json").read_bytes())["config"]["digest"]
    saved = msgspec.json.decode((to / digest.removeprefix("sha256:")).read_bytes()).get("architecture")
    if saved and saved != without_variant(architecture):
        raise IncompleteImage(f"`docker save` gave {saved} instead of {architecture}, so Docker 28 or skopeo is needed")


def _export(name: str, to: Path, options: Sequence[str] = (), layout: KeptLayout | None = None) -> None:
    command = ["docker", "save", *options, "--", name]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            read_saved_image(process.stdout, to, layout)
            cause = ""
        except (tarfile.TarError, msgspec.MsgspecError, LookupError) as error:
            cause = f"its output is not an image ({error})"
        errors = process.communicate()[1].decode(errors="replace")
    if process.returncode or cause:
        raise PreparationError(f"`docker save` failed: {_last_line(errors or cause)}")


def read_saved_image(stream: IO[bytes], to: Path, layout: KeptLayout | None = None) -> None:
    """Convert the output of `docker save`, of any version, to skopeo's `dir:` format, and keep it in `layout`."""
    to.mkdir()
    digests, links = dict[str, str](), dict[str, str]()
    with tarfile.open(fileobj=stream, mode="r|", bufsize=1 << 16) as archive:
        for member in archive:
            directory, name = posixpath.split(member.name)
            # Before Docker 25, a repeated layer is saved as a symlink.
            if member.issym():
                links[member.name] = posixpath.normpath(posixpath.join(directory, member.linkname))
            elif layout is not None and directory == BLOBS and layout.link_known(name, to):
                digests[member.name] = name
            elif member.isreg() and (content := archive.extractfile(member)):
                digest = hashlib.sha256()
                with open(to / "partial", "wb") as file:
                    write_sparse(content, file, digest.update)
                digests[member.name] = digest.hexdigest()
                os.replace(to / "partial", to / digests[member.name])
    image = msgspec.json.decode((to / digests["manifest.json"]).read_bytes(), type=list[_SavedImage])[0]
    if any(links.get(name, name) not in digests for name in image.layers or ()):
        raise IncompleteImage("`docker save` left out a layer that another image shares, so skopeo is needed")
    config, *layers = (to / digests[links.get(name, name)] for name in (image.config, *(image.layers or ())))
    _keep_only(to, config, layers, layout)


def _keep_only(to: Path, config: Path, layers: Sequence[Path], layout: KeptLayout | None) -> None:
    """Make a directory the image of these blobs, and keep them in `layout`."""
    for unused in set(to.iterdir()) - {config, *layers}:
        unused.unlink()
    write_manifest(to, config, layers)
    if layout is not None:
        layout.keep_image(to)


def write_manifest(directory: Path, config: Path, layers: Sequence[Path]) -> None:
    """Make a directory of blobs an image in the `dir:` format.

    Only Docker's kind of manifest lets buildah inherit a health check. skopeo refuses the media type of zstd in it,
    but detects that compression by itself.
    """
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{MEDIA_TYPE}.distribution.manifest.v2+json",
        "config": _descriptor(config, "container.image.v1+json"),
        "layers": [_descriptor(layer, f"image.rootfs.diff.tar{'.gzip' * _is_gzipped(layer)}") for layer in layers],
    }
    (directory / "manifest.json").write_bytes(msgspec.json.encode(manifest))


def _descriptor(blob: Path, kind: str) -> dict[str, Any]:
    return {"mediaType": f"{MEDIA_TYPE}.{kind}", "digest": f"sha256:{blob.name}", "size": blob.stat().st_size}


def _is_gzipped(blob: Path) -> bool:
    with open(blob, "rb") as file:
        return file.read(len(GZIP_MAGIC)) == GZIP_MAGIC


def _docker(*words: str, timeout_s: float | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["docker", *words], stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", check=False,
        timeout=timeout_s,
    )  # fmt: skip


def _last_line(text: str) -> str:
    return without_middle((text.strip().splitlines() or ["no output"])[-1], 1000)
