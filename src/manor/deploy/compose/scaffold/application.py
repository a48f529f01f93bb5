"""What a detector finds out about an application, and its helpers to read source and to write a Dockerfile."""

from __future__ import annotations

import itertools
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, Literal

from msgspec import Struct

from manor.config.errors import ManorError, visible
from manor.config.files import decode_text, read_at_most
from manor.config.findings import Finding, Severity
from manor.deploy.compose.parser.model import Data
from manor.host.lithos_files.field_types import is_below
from manor.vagga.inputs.applications import source_files

PORT: Final = 8000
DATA: Final = "/data"
TMP: Final = "/tmp"
MOVE_TO_DATA: Final = f"have the code write below {DATA}, and mount `data:{DATA}`, a volume that starts empty"
_SOURCE_DEPTH: Final = 8
_SOURCE_BYTES_MAX: Final = 256 * 1024
_NOT_SERVED: Final = re.compile(
    r"(^|/)(test|__tests__|e2e|cypress|scripts|coverage|static|staticfiles|site-packages)/"
    r"|(^|/)(test_[^/]*|tests?\.py|conftest\.py|(playwright|jest|vitest)\.config\.\w+)$|[._](test|spec|min)\.\w+$"
)
_COMMENT: Final = re.compile(r"\s*(#|//|\* )")

Sources = Mapping[str, str]
Client = Literal["python", "node", "wget"]


class Application(Struct, kw_only=True):
    """A web application.

    Attributes:
        directory: where it is in the project.
        sources: the text of its source files, by path.
        dependencies: the names of its packages.
        dockerfile: the lines of a new Dockerfile.
        build: the service's `build`, with `context` and `dockerfile` unless they are the defaults.
        build_secrets: the file of each secret that the new Dockerfile mounts.
        left_out: patterns for .dockerignore, besides those of every project.
        client: the program in the image that can make the health check's request.
        environment: variables that its server needs, although its source does not read them.
        service: further keys of its service.
        migration: the keys that make a service run its migrations.
        volumes: where each named volume is mounted.
        upload_settings: the names of the settings whose directories for uploads have a volume.
        sqlite_files: where in the volumes its SQLite databases are.
        committed_databases: the SQLite files in git that the source names.
        has_known_writes: whether its source shows where it stores files.
        scratch: the directories besides /tmp in which the server itself writes, or None to leave it writable.
        notes, dockerfile_notes: what could not be told. The second are only about the new Dockerfile.
        unsettled: what may lose data, leak it or keep visitors out. Nothing runs until the user has seen to those.
    """

    description: str
    directory: str = "."
    sources: Sources = {}
    dependencies: set[str] = set()
    dockerfile: list[str] = []
    build: Data = {}
    build_secrets: dict[str, str] = {}
    left_out: list[str] = []
    port: int = PORT
    client: Client | None = None
    health_path: str | None = None
    environment: dict[str, str] = {}
    service: Data = {}
    migration: Data = {}
    volumes: dict[str, str] = {}
    upload_settings: set[str] = set()
    sqlite_files: list[str] = []
    committed_databases: list[str] = []
    has_known_writes: bool = True
    scratch: list[str] | None = None
    notes: list[Finding] = []
    dockerfile_notes: list[Finding] = []
    unsettled: list[Finding] = []

    @property
    def production_sources(self) -> Sources:
        """The sources without the settings for development."""
        return {path: text for path, text in self.sources.items() if not re.search(r"(dev|local)\w*\.py$", path)}

    @property
    def dockerfile_path(self) -> str:
        return os.path.normpath(Path(self.build.get("context", "."), self.build.get("dockerfile", "Dockerfile")))

    def is_kept(self, path: str) -> bool:
        """Return whether a volume holds this path."""
        return any(is_below(path, directory) for directory in self.volumes.values())

    def keep(self, directory: str, name: str) -> None:
        """Mount a volume on a directory, unless one is there. All that is below DATA shares one volume."""
        if is_below(directory, DATA):
            directory, name = DATA, "data"
        if directory not in self.volumes.values():
            names = (f"{name}{number if number > 1 else ''}" for number in itertools.count(1))
            self.volumes[next(one for one in names if one not in self.volumes)] = directory

    def note(self, message: str, remedy: str, at: str | None = None) -> None:
        self.notes.append(Finding(Severity.WARNING, message, at, remedy))

    def note_unsettled(self, message: str, remedy: str, at: str | None = None) -> None:
        self.unsettled.append(Finding(Severity.WARNING, message, at, remedy))

    def dockerfile_note(self, message: str, remedy: str, at: str | None = None) -> None:
        self.dockerfile_notes.append(Finding(Severity.WARNING, message, at, remedy))


def read_sources(root: Path, directory: str, *suffixes: str) -> dict[str, str]:
    """Return the source files below a directory, without tests and scripts."""
    paths = source_files(root / directory, suffixes, _SOURCE_DEPTH)
    served = (Path(directory, path) for path in paths if not _NOT_SERVED.search(str(path)))
    return {str(path): read_text(root / path) for path in served}


def read_text(path: Path) -> str:
    """Return the start of a file, or nothing if there is no such file."""
    return decode_text(read_at_most(path, _SOURCE_BYTES_MAX)).replace("\r\n", "\n") if path.is_file() else ""


def search(sources: Sources, pattern: str) -> Iterator[tuple[str, re.Match[str]]]:
    """Yield each match outside a comment line, after its place as `FILE:LINE`."""
    return ((at, match) for at, match, _ in search_lines(sources, pattern))


def search_lines(sources: Sources, pattern: str) -> Iterator[tuple[str, re.Match[str], str]]:
    """Yield what `search` does, and the line in which the match starts."""
    for path, text in sources.items():
        lines = enumerate(text.split("\n"), 1)
        end = 0
        for match in re.finditer(pattern, text, re.MULTILINE):
            while end <= match.start():
                number, line = next(lines)
                end += len(line) + 1
            if not _COMMENT.match(line):
                yield f"{path}:{number}", match, line


def find_port(application: Application, fixed: str, reads_variable: str) -> None:
    """Set the port to the one that the source fixes, unless the source takes it from `PORT`."""
    for at, _ in search(application.sources, r"""(?i)listen\w*\([^\n]*?["'](localhost|127\.0\.0\.1)["':]"""):
        application.note_unsettled("no request reaches a container's loopback address", "listen on 0.0.0.0", at)
    if any(search(application.sources, reads_variable)):
        return
    ports = (int(match["port"]) for _, match in search(application.sources, fixed))
    if port := next((port for port in ports if 0 < port < 65536), None):
        application.port = port
    else:
        remedy = "listen on $PORT, or correct `ports` and `healthcheck` in compose.yaml"
        application.dockerfile_note("could not tell the server's port", remedy)


def quote(path: str) -> str:
    """Return a path as one word of a Dockerfile's instruction."""
    if not path.isprintable() or re.search(r"""["'\\]""", path):
        raise ManorError(f"{visible(path)}: a Dockerfile cannot name this path; rename it")
    return path if re.fullmatch(r"[\w./@+-]+", path) else '"{}"'.format(path.replace("$", r"\$"))


def copy_lines(paths: Iterable[str], root: Path) -> list[str]:
    """Return the instructions that copy files and directories to the same places below the working directory."""
    chosen = set(map(Path, paths))
    targets: dict[str, list[str]] = {}
    for path in sorted(chosen):
        if chosen.isdisjoint(path.parents):
            targets.setdefault(f"{path if (root / path).is_dir() else path.parent}/", []).append(str(path))
    lines = []
    for target, sources in targets.items():
        words = [quote(word) for word in (*sources, target)]
        is_plain = words == [*sources, target]
        lines.append(f"COPY {' '.join(words) if is_plain else json_form([word.strip(chr(34)) for word in words])}")
    return lines


def json_form(words: Sequence[str]) -> str:
    return json.dumps(words, ensure_ascii=False)


def install_line(packages: Iterable[str]) -> list[str]:
    """Return the instruction that installs Debian packages, if there are any."""
    names = " ".join(sorted(set(packages)))
    install = f"apt-get install -y --no-install-recommends {names}"
    return [f"RUN apt-get update && {install} && rm -rf /var/lib/apt/lists/*"] if names else []
