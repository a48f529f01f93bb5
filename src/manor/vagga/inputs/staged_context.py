"""A second build context, with files prepared for instructions that buildah cannot run itself."""

from __future__ import annotations

import glob
import hashlib
import os
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from manor.vagga.errors import ConfigurationError, PreparationError
from manor.vagga.inputs.archives import is_tar, unpack
from manor.vagga.inputs.dockerignore import DockerIgnore


class CannotStage(ConfigurationError):
    """The instruction is wrong. The message lacks its position."""


class StagedContext:
    """Prepares files below `root` from a private copy of the build context. Methods return paths relative to `root`."""

    def __init__(self, context: Path, root: Path) -> None:
        self._context, self._root = context.resolve(), root
        self._count = 0

    def documents(self, texts: Mapping[str, str], mode: int = 0o644, symbolic_mode: str = "") -> str:
        """Write files by name into one directory."""
        name = hashlib.sha256(repr((texts, mode, symbolic_mode)).encode()).hexdigest()[:16]
        (self._root / name).mkdir(exist_ok=True)
        for file, text in texts.items():
            (self._root / name / file).write_text(text)
            (self._root / name / file).chmod(mode)
        _change_modes(self._root / name, symbolic_mode)
        return name

    def symlinks(self, targets: Mapping[str, str]) -> str:
        """Create symlinks by their relative paths, in one directory."""
        directory = self._new_directory()
        for path, target in targets.items():
            link = directory / path
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(target)
        return directory.name

    def private_copy(self, source: str) -> str:
        """Return a copy of a file or directory that may be changed."""
        return self.copy([glob.escape(source)], is_private=True)

    def copy(
        self,
        sources: Sequence[str],
        *,
        parents: bool = False,
        exclude: Sequence[str] = (),
        symbolic_mode: str = "",
        is_private: bool = False,
    ) -> str:
        """Return the directory, or the single file, that a plain COPY must take for the same result."""
        target = self._new_directory()
        taken = DockerIgnore("\n".join(exclude))
        matches = [match for source in sources for match in self._matches(source, parents=parents)]
        for found, name in matches:
            for path, relative in _walk(found, name, taken):
                _clone(path, target / relative, is_shared=not (symbolic_mode or is_private))
        _change_modes(target, symbolic_mode)
        is_one_file = not parents and len(matches) == 1 and matches[0][1] and (target / matches[0][1]).exists()
        return f"{target.name}/{matches[0][1] if is_one_file else ''}"

    def unpacked(self, sources: Sequence[str]) -> str | None:
        """Return a directory with the content of the archives among ADD's sources. None if there is no archive."""
        matches = [[source] if "://" in source else self._glob(source) for source in sources]
        files = [Path(os.path.realpath(self._context / name)) for names in matches for name in names]
        archives = [file for file in files if file.is_relative_to(self._context) and file.is_file() and is_tar(file)]
        if not archives:
            return None
        if archives != files:
            raise CannotStage("`ADD --chown` has an archive beside other sources; add them separately")
        target = self._new_directory()
        for archive in archives:
            try:
                unpack(archive, target)
            except PreparationError as error:
                raise CannotStage(str(error)) from None
        return f"{target.name}/"

    def is_unmatched_wildcard(self, source: str) -> bool:
        if not glob.has_magic(source) or {"\\", ":"} & set(source):  # an escape or a URL
            return False
        return not self._glob(source)

    def _new_directory(self) -> Path:
        self._count += 1
        directory = self._root / str(self._count)
        directory.mkdir()
        return directory

    def _glob(self, source: str, *, recursive: bool = False) -> list[str]:
        pattern = _inside(source).replace("[^", "[!")
        return sorted(glob.glob(pattern, root_dir=self._context, recursive=recursive, include_hidden=True))

    def _matches(self, source: str, *, parents: bool) -> Iterator[tuple[Path, str]]:
        """Yield what a source names, with its path below the destination."""
        names = self._glob(source, recursive=parents)
        if not names and not glob.has_magic(source):
            raise CannotStage(f"`{source}` is not in the build context; correct it, or check .dockerignore")
        pivot = len(Path(_inside(source.partition("/./")[0])).parts) if "/./" in source else 0
        for name in names:
            path = self._context / name
            found = path.parent.resolve() / path.name if parents and name != "." else path.resolve()
            if not found.is_relative_to(self._context) or not os.path.lexists(found):
                raise CannotStage(f"the symlink `{name}` leads to no file of the build context; copy its target")
            yield found, "/".join(Path(name).parts[pivot:]) if parents else "" if found.is_dir() else path.name


def _inside(path: str) -> str:
    return os.path.normpath(f"/{path}").lstrip("/") or "."


def _walk(path: Path, name: str, taken: DockerIgnore) -> Iterator[tuple[Path, str]]:
    is_directory = path.is_dir() and not path.is_symlink()
    if name and taken.takes(name, is_directory=is_directory):
        yield path, name
    if is_directory and (not name or taken.enters(name)):
        for child in path.iterdir():
            yield from _walk(child, f"{name}/{child.name}".lstrip("/"), taken)


def _clone(source: Path, target: Path, *, is_shared: bool) -> None:
    is_directory = source.is_dir() and not source.is_symlink()
    if target.parent.resolve() != target.parent or (is_directory and target.is_symlink()):
        raise CannotStage(f"two sources disagree on whether `{target.name}` is in a symlink; copy them separately")
    (target if is_directory else target.parent).mkdir(parents=True, exist_ok=True)
    if is_directory:
        shutil.copymode(source, target)
    else:
        target.unlink(missing_ok=True)
        (os.link if is_shared else shutil.copy2)(source, target, follow_symlinks=False)


def _change_modes(directory: Path, symbolic_mode: str) -> None:
    entries = [path for path in directory.iterdir() if not path.is_symlink()]
    if symbolic_mode and entries:
        command = ["chmod", "-R", "--", symbolic_mode, *map(str, entries)]
        if subprocess.run(command, capture_output=True, umask=0, check=False).returncode:
            raise CannotStage(f"`--chmod={symbolic_mode}` is not a mode; write one such as `755` or `u+x`")
