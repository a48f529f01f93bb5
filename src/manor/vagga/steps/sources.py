"""Steps that fetch files: `!Download`, `!Tar`, `!Unzip`, `!Git`."""

from __future__ import annotations

import os
import re
import stat
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

from manor.config.units import Mode, Pattern, Range
from manor.host.kernel.holes import copy_content
from manor.vagga.image_store.layers import walk_files
from manor.vagga.inputs import archives
from manor.vagga.inputs.downloads import Fetcher, url_cache_input, url_problem
from manor.vagga.inputs.file_digests import ProjectFiles
from manor.vagga.inputs.path_rules import InsidePath, normal
from manor.vagga.steps.step import CacheInputs, Problems, Step

if TYPE_CHECKING:
    from manor.vagga.steps.build_root import BuildRoot

Sum = Annotated[str, Pattern("[0-9a-f]{8,64}", "give 8 to 64 lower-case hex digits of the SHA-256")]


class _Fetched(Step, frozen=True, kw_only=True):
    """A step with a URL and an optional checksum."""

    remote: ClassVar[bool] = True

    url: str
    sha256: Sum | None = None

    def __problems__(self) -> Problems:
        if problem := url_problem(self.url):
            yield ("url",), problem

    def counts(self, files: ProjectFiles) -> CacheInputs:
        return {**super().counts(files), "url": url_cache_input(self.url, self.sha256, files), "sha256": None}

    def fetch(self, fetcher: Fetcher) -> Any:
        return str(fetcher.file(self.url, self.sha256))


class Download(_Fetched, frozen=True, kw_only=True):
    """Download one file."""

    path: InsidePath
    mode: Annotated[Mode, Range(0, 0o7777)] = 0o644

    def build(self, guest: BuildRoot) -> None:
        place = guest.place(self.path, directory=False)
        copy_content(guest.fetch(), place)
        place.chmod(self.mode)


class Tar(_Fetched, frozen=True, kw_only=True):
    """Extract an archive. As the first step, extracted to `/`, it is the base system and keeps its owners."""

    layer_format: ClassVar[int] = 1

    path: InsidePath = "/"
    subdir: str = ""

    def build(self, guest: BuildRoot) -> None:
        is_base = guest.state.epoch is None and normal(self.path) == "/"
        newest = archives.unpack(
            Path(guest.fetch()), guest.root, self.path, subdir=self.subdir, keep_owners=is_base and guest.is_empty
        )
        if is_base:
            guest.state.epoch = newest


class Unzip(Tar, frozen=True, kw_only=True):
    """Another name for `!Tar`, which detects zip files by content."""


class Git(Step, frozen=True, kw_only=True):
    """Check out a git revision without `.git`, using the user's credentials."""

    remote: ClassVar[bool] = True

    url: str
    revision: Annotated[str, Pattern("[A-Za-z0-9_][A-Za-z0-9_./+-]*", "name a commit, tag or branch")] | None = None
    path: InsidePath
    submodules: bool = False

    def __problems__(self) -> Problems:
        if not re.match(r"(https?|ssh|git)://|[\w.-]+@[\w.-]+:", self.url):
            yield ("url",), f"`{self.url}` is not a repository URL; start with https://, ssh:// or git://"

    def fetch(self, fetcher: Fetcher) -> Any:
        return str(fetcher.git(self.url, self.revision, submodules=self.submodules))

    def build(self, guest: BuildRoot) -> None:
        tree = Path(guest.fetch())
        guest.merge(tree, self.path, walk_files(tree), _put)


def _put(source: Path, target: Path, status: os.stat_result) -> None:
    if stat.S_ISLNK(status.st_mode):
        target.symlink_to(source.readlink())
    elif stat.S_ISREG(status.st_mode):
        copy_content(source, target)
        target.chmod(0o755 if status.st_mode & 0o100 else 0o644)
