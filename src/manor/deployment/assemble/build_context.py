"""Select the project files and registries that a Compose project's build reads, for a build on a node."""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import stat
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from manor.compose.image_steps import BUILT_CONTEXTS, dockerfiles_of
from manor.compose.parser.model import Data
from manor.config.errors import ManorError
from manor.delivery.build_protocol import File
from manor.delivery.layers import LAYER_FILE
from manor.vagga.inputs.context_reads import UsableFiles
from manor.vagga.inputs.dockerfile_syntax import ParsedDockerfile
from manor.vagga.inputs.dockerignore import DockerIgnore
from manor.vagga.inputs.file_selection import FileFilter, parse_rules
from manor.vagga.inputs.image_digests import PULLED_FILE
from manor.vagga.inputs.path_rules import below_work
from manor.vagga.inputs.registry_logins import registry_of

WRITTEN_LATELY_S: Final = 3600
# All that a deployment reads of a built image, relative to its directory.
IMAGE_FILES: Final = (
    "files", "uid_map", "gid_map", PULLED_FILE,
    *(f"root/config/{name}.yaml" for name in ("service", "image", "before-deploy", "before-deploy-image")),
    f"root/{LAYER_FILE}",
)  # fmt: skip


def describe_file(path: Path) -> File | None:
    """Return a path's kind and content, or None for a socket or the like.

    Times and modes are left out, except for the execute bit.
    """
    mode = path.lstat().st_mode
    if stat.S_ISREG(mode):
        with open(path, "rb") as file:
            return File("x" if mode & 0o100 else "f", hashlib.file_digest(file, "sha256").hexdigest())
    if stat.S_ISLNK(mode):
        return File("l", os.readlink(path))
    return File("d") if stat.S_ISDIR(mode) else None


class BuildContext:
    """The inputs of generated containers. The `private` files are left out unless a Dockerfile copies them."""

    def __init__(self, root: Path, containers: Mapping[str, Data], private: frozenset[Path] = frozenset()) -> None:
        self._root = root
        self._private = private
        self.files: dict[str, File] = {}
        self.registries: set[str] = set()
        for step in (step for container in containers.values() for step in container["setup"]):
            if step.tag == "Dockerfile":
                for options in dockerfiles_of(step.value):
                    self._add_dockerfile(options)
            elif step.tag == "Image":
                self._add_image(step.value["reference"])
            elif step.tag == "Copy":
                rules = parse_rules(tuple(step.value.get("rules", ())), with_defaults=False)
                self._add_tree(below_work(step.value["source"]) or ".", rules)
            elif step.tag == "Container" and step.value not in containers:
                raise ManorError(f"`vagga:{step.value}` cannot be built on a node; deploy from a Linux computer")

    def snapshot(self, contents: Iterable[str], directory: Path) -> dict[str, Path]:
        """Return files with these contents. Those written lately, such as a log, are copied and hashed again."""
        wanted = set(contents)
        sources = {}
        for number, (path, file) in enumerate(list(self.files.items())):
            if file.kind not in "fx" or file.content not in wanted:
                continue
            source = self._root / path
            if source.stat().st_mtime > time.time() - WRITTEN_LATELY_S:
                source = Path(shutil.copy(source, directory / str(number)))
                self.files[path] = describe_file(source) or file
            sources[self.files[path].content] = source
        return sources

    def _add_image(self, reference: str) -> None:
        transport, _, rest = reference.partition(":")
        if transport in ("oci", "oci-archive", "docker-archive"):
            self._add_tree(rest.partition(":")[0], DockerIgnore(""))
        else:
            self.registries.add(registry_of(reference))

    def _add_dockerfile(self, options: Data) -> None:
        context = options.get("context", ".")
        file = options.get("path") or f"{context}/Dockerfile"
        self._add(file)
        text = options.get("text") or self._read(file)
        copied = set[Path]()
        parsed = None
        with contextlib.suppress(ManorError):  # the build reports it
            parsed = ParsedDockerfile(text, file, options.get("target"), options.get("args", {}))
            for image in (image for image in parsed.images if image.name not in options.get(BUILT_CONTEXTS, {})):
                self._add_image(options.get("image-contexts", {}).get(image.name, image.name))
            top = Path(os.path.normpath(self._root / context))
            inside = (path for path in self._private if path.is_relative_to(top))
            copied = {path for path in inside if parsed.copies_file(str(path.relative_to(top)))}
        self._add_context(context, f"{file}.dockerignore", left_out=self._private - copied, parsed=parsed)
        for named_context in options.get("contexts", {}).values():
            self._add_context(named_context, left_out=self._private)

    def _add_context(
        self, top: str, *ignore_files: str, left_out: frozenset[Path], parsed: ParsedDockerfile | None = None
    ) -> None:
        ignore = next((path for path in (*ignore_files, f"{top}/.dockerignore") if (self._root / path).is_file()), None)
        if ignore:
            self._add(ignore)
        selection = DockerIgnore(self._read(ignore), ignore) if ignore else DockerIgnore("")
        self._add_tree(top, UsableFiles(selection, self._root / top, parsed) if parsed else selection, left_out)

    def _read(self, path: str) -> str:
        return (self._root / path).read_text("utf-8-sig", errors="replace")

    def _add(self, path: str) -> str | None:
        """Add a path with its parents, and what symlinks on the way lead to. Returns the real path, if there is one."""
        real = "."
        for name in Path(path).parts:
            real = os.path.normpath(f"{real}/{name}")
            if real.split("/")[0] in ("..", "") or not (self._root / real).exists():
                return None
            file = self.files.get(real) or describe_file(self._root / real)
            if file is None:
                return None
            if real != ".":
                self.files[real] = file
            if file.kind == "l":
                target = self._add(os.path.join(os.path.dirname(real), file.content))
                if target is None:
                    return None
                real = target
        return real

    def _add_tree(self, path: str, selection: FileFilter, left_out: frozenset[Path] = frozenset()) -> None:
        top = self._add(path)
        if top is None or not (self._root / top).is_dir():
            return
        prefixes = [""]
        while prefixes:
            prefix = prefixes.pop()
            for entry in (self._root / top / prefix).iterdir():
                name = prefix + entry.name
                is_directory = entry.is_dir() and not entry.is_symlink()
                if is_directory and selection.enters(name):
                    prefixes.append(f"{name}/")
                is_taken = entry not in left_out and selection.takes(name, is_directory=is_directory)
                if is_taken and (file := describe_file(entry)):
                    place = Path(top, name)
                    self.files |= dict.fromkeys(map(str, place.parents[:-1]), File("d")) | {str(place): file}
