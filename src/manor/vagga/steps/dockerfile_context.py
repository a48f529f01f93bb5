"""List and copy the build contexts of `!Dockerfile`. A file that the Dockerfile does not read cannot fail that."""

from __future__ import annotations

import contextlib
import stat
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from manor.vagga.errors import ConfigurationError
from manor.vagga.inputs.context_modes import kept_mode
from manor.vagga.inputs.context_reads import ContextReads, UsableFiles
from manor.vagga.inputs.dockerfile_syntax import ParsedDockerfile
from manor.vagga.inputs.dockerignore import DockerIgnore
from manor.vagga.inputs.file_digests import ProjectFiles, SelectedFile
from manor.vagga.inputs.file_selection import FileFilter
from manor.vagga.steps.files import InputChanged, copy_inputs
from manor.vagga.steps.step import content_fields
from manor.vagga.warm_start.plan_cache import state


def select_context(
    files: ProjectFiles, directory: str, *ignore_files: str, parsed: ParsedDockerfile | None = None
) -> list[SelectedFile]:
    """The first of `ignore_files` that exists replaces its .dockerignore. `parsed` has it as its main context."""
    sources = None if parsed is None else tuple(parsed.context_sources() or ".")
    return files.once((directory, ignore_files, sources), lambda: _list_context(files, directory, ignore_files, parsed))


def _list_context(
    files: ProjectFiles, directory: str, ignore_files: Sequence[str], parsed: ParsedDockerfile | None
) -> list[SelectedFile]:
    top = files.behind_links(directory)
    if top.kind != stat.S_IFDIR:
        raise ConfigurationError(f"the build context `{top.place}` is not a directory; correct `context`")
    ignore = next(filter(files.exists, (*ignore_files, f"{top.place}/.dockerignore")), None)
    selection: FileFilter = DockerIgnore(files.text(ignore), ignore) if ignore else DockerIgnore("")
    if parsed is not None:
        selection = UsableFiles(selection, files.root / top.place, parsed)
    found = files.select(top.place, selection)
    if isinstance(selection, UsableFiles):
        files.watched |= {path: state(path) for path in selection.dropped}
    return [file for file in found if file.kind in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK)]


def copy_context(files: ProjectFiles, context: list[SelectedFile], parsed: ParsedDockerfile, into: Path) -> None:
    """Files that the Dockerfile does not read are copied too, for a base image's ONBUILD, but they may change."""
    into.mkdir()
    for file in context:
        try:
            copy_inputs(files, [file], into)
        except (InputChanged, FileNotFoundError):
            if file.kind != stat.S_IFREG or file.path in ContextReads(parsed, context):
                raise


def context_fields(files: ProjectFiles, context: list[SelectedFile], sample: int) -> list[list[Any]]:
    """Return a context's part of the cache key. `sample` is that of `kept_mode`."""
    fields = content_fields(files, context)
    for entry, file in zip(fields[1:], context[1:], strict=True):
        if (mode := kept_mode(file.stat.st_mode, sample)) is not None:
            entry.append(mode)
    return fields


def restore_modes(context: list[SelectedFile], sample: int, copy: Path) -> None:
    """Give a context's copy the modes that are kept. Directories come last, because they may lose their permissions."""
    for file in reversed(context[1:]):
        if (mode := kept_mode(file.stat.st_mode, sample)) is not None:
            with contextlib.suppress(FileNotFoundError):  # see `copy_context`
                (copy / file.place).chmod(mode)


def require_same_inputs(counted: Mapping[str, Any], inputs: Mapping[str, Any], reads: ContextReads) -> None:
    """Raise InputChanged unless a build's `inputs` match its cache key, as far as it reads them."""
    before = only_read(counted, reads)
    after = only_read(inputs, reads)
    if changed := set(map(tuple, before["files"])) ^ set(map(tuple, after["files"])):
        path = min(entry[0] for entry in changed)
        raise InputChanged(f"`{path}` keeps changing during the build; add it to .dockerignore, or wait for it")
    if before != after:
        raise InputChanged("the step's inputs keep changing during the build; run it again when they are stable")


def only_read(inputs: Mapping[str, Any], reads: ContextReads) -> dict[str, Any]:
    """Return a build's inputs without the files that it does not read, and without those of `built_contexts`."""
    return {**inputs, "built": None, "files": [entry for entry in inputs["files"] if entry[0] in reads]}
