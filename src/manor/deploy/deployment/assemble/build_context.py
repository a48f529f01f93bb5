"""Select the project files and registries that a Compose project's build reads, for a build on a node."""

from __future__ import annotations

import hashlib
import os
import shutil
import stat
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.config.files import decode_text
from manor.deploy.compose.generated import GeneratedContainer
from manor.deploy.compose.steps import BaseStep, ContainerStep, CopyStep, DockerfileStep, image_sources
from manor.image_delivery.build_protocol import File
from manor.image_delivery.layers import LAYER_FILE
from manor.vagga.inputs.context_modes import kept_mode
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
    "files", "meta.json", "uid_map", "gid_map", PULLED_FILE,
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
    """The inputs of generated containers, for a node of this `architecture`.

    Attributes:
        files, private_files: by path. The second has those of the inputs that are among the `private` ones.
        modes: see `Sync`.
    """

    def __init__(
        self,
        root: Path,
        containers: Mapping[str, GeneratedContainer],
        private: frozenset[Path] = frozenset(),
        architecture: str | None = None,
    ) -> None:
        self._root = root
        self.files: dict[str, File] = {}
        self.modes: dict[str, int] = {}
        self.registries: set[str] = set()
        for step in (step for container in containers.values() for step in container.setup):
            for source in image_sources(step, root, architecture) if isinstance(step, BaseStep) else ():
                self._add_image(source.reference)
            if isinstance(step, DockerfileStep):
                for dockerfile in step.with_dependencies():
                    self._add_dockerfile(dockerfile, dockerfile.parse(root, architecture))
            elif isinstance(step, CopyStep):
                rules = parse_rules(tuple(step.rules), with_defaults=False)
                self._add_tree(below_work(step.source) or ".", rules)
            elif isinstance(step, ContainerStep) and step.container not in containers:
                raise ManorError(f"`vagga:{step.container}` cannot be built on a node; deploy from a Linux computer")
        self.private_files: dict[str, bytes] = {}
        for path in {os.path.relpath(os.path.realpath(file), root.resolve()) for file in private} & self.files.keys():
            if self.files[path].kind in "fx":
                self.private_files[path] = (root / path).read_bytes()
                if self.files.pop(path).kind == "x":
                    self.modes.setdefault(path, 0o755)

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

    def _add_dockerfile(self, step: DockerfileStep, parsed: ParsedDockerfile | None) -> None:
        context = step.context
        file = step.path or f"{context}/Dockerfile"
        self._add(file)
        sample = (self._root / (context if step.text else file)).stat().st_mode
        self._add_context(context, sample, f"{file}.dockerignore", parsed=parsed)
        for named_context in step.contexts.values():
            self._add_context(named_context, sample)

    def _add_context(self, top: str, sample: int, *ignore_files: str, parsed: ParsedDockerfile | None = None) -> None:
        ignore = next((path for path in (*ignore_files, f"{top}/.dockerignore") if (self._root / path).is_file()), None)
        selection = DockerIgnore("")
        if ignore:
            self._add(ignore)
            selection = DockerIgnore(decode_text((self._root / ignore).read_bytes()), ignore)
        self._add_tree(top, UsableFiles(selection, self._root / top, parsed) if parsed else selection, sample)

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

    def _add_tree(self, path: str, selection: FileFilter, sample: int | None = None) -> None:
        """With the `sample` of `kept_mode`, also record modes."""
        top = self._add(path)
        if top is None or not (self._root / top).is_dir():
            return
        prefixes = [""]
        found: dict[str, File] = {}
        while prefixes:
            prefix = prefixes.pop()
            for entry in (self._root / top / prefix).iterdir():
                name = prefix + entry.name
                is_directory = entry.is_dir() and not entry.is_symlink()
                if is_directory and selection.enters(name):
                    prefixes.append(f"{name}/")
                if selection.takes(name, is_directory=is_directory) and (file := describe_file(entry)):
                    found |= dict.fromkeys(map(str, Path(name).parents[:-1]), File("d")) | {name: file}
        for name, file in found.items():
            place = os.path.normpath(f"{top}/{name}")
            self.files[place] = file
            if sample is not None and (mode := kept_mode((self._root / place).lstat().st_mode, sample)) is not None:
                self.modes[place] = mode
