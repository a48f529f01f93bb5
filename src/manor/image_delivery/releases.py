"""Release metadata, stored as `runtime/ROLE/VERSION.yaml`. A release is immutable."""

from __future__ import annotations

import copy
import threading
from collections.abc import Iterator, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

import msgspec
import yaml

from manor.config.errors import ManorError
from manor.config.loader import load_data
from manor.host.kernel.files import write_whole
from manor.model.delivery_errors import BadUsage, NameTaken
from manor.model.origin import Origin, origin_of, without_origin
from manor.model.path_names import check_role_version
from manor.model.project_section import without_has_files, without_project_section

METADATA_BYTES_MAX: Final = 16 * 1024 * 1024  # verwalter's limit for runtime files
MOUNTS_KEY: Final = "volume_mounts"  # of a daemon or command; see `model/volumes/mounts.py`
RELEASES_CACHED: Final = 8
ORIGINS_CACHED: Final = 4096  # parsing a long history of releases takes seconds


class Publication(msgspec.Struct, frozen=True):
    """The response to storing a release. `nodes` has `ready` or the error of each node."""

    nodes: dict[str, str]
    unreachable: list[str] = []
    majority: bool = False


def check_metadata(text: bytes, file: str) -> dict[str, Any]:
    """Parse a release file. Raises ConfigError, or BadUsage unless it is a mapping."""
    if len(text) > METADATA_BYTES_MAX:
        raise BadUsage(f"{file}:1:1: {len(text)} bytes; at most {METADATA_BYTES_MAX} are read")
    document = load_data(text, file)
    if not isinstance(document, dict):
        raise BadUsage(f"{file}:1:1: metadata of a version is a mapping such as `daemons: {{web: {{config: …}}}}`")
    return document


def encode_release(document: Mapping[str, Any]) -> bytes:
    """YAML that a node reads back unchanged."""
    return yaml.dump(document, Dumper=_ReleaseDumper, sort_keys=True, allow_unicode=True).encode()


def equivalent_encodings(document: Mapping[str, Any]) -> Iterator[bytes]:
    """Yield a release's file, and then those without the parts that a stored release may lack."""
    yield encode_release(document)
    for strip in (without_has_files, without_mounts, without_project_section):
        older = strip(document)
        if older != document:
            yield encode_release(older)
        document = older


class _ReleaseDumper(yaml.SafeDumper):
    """Quotes strings such as `08` and `1e3`, which are numbers in YAML 1.2 but not to PyYAML."""

    def represent_scalar(self, tag: str, value: Any, style: str | None = None) -> yaml.ScalarNode:
        looks_numeric = tag.endswith(":str") and value.lstrip("+-.")[:1].isdigit()
        return super().represent_scalar(tag, value, '"' if looks_numeric else style)


def read_release(file: Path, image: str) -> dict[str, Any]:
    """Read a release file, with `image` as the default of its daemons and commands. Raises BadUsage, ConfigError."""
    try:
        document = check_metadata(file.read_bytes(), str(file))
    except OSError as error:
        raise BadUsage(f"{file}: {error.strerror}") from error
    for kind in ("daemons", "commands"):
        processes = document.get(kind) or {}
        if not isinstance(processes, dict):
            raise BadUsage(f"{file}:1:1: `{kind}` must be a mapping, such as `web: {{config: …}}`")
        for process in processes.values():
            if isinstance(process, dict):
                process.setdefault("image", image)
    return document


class Releases:
    """The releases on one node."""

    def __init__(self, runtime_dir: Path) -> None:
        self._directory = runtime_dir
        self._writing = threading.Lock()

    def put(self, role: str, version: str, text: bytes) -> None:
        """Store a release; idempotent for equal data in any formatting. Raises NameTaken, ConfigError, BadUsage."""
        with self._writing:
            if not self.holds(role, version, text):
                (self._directory / role).mkdir(parents=True, exist_ok=True)
                write_whole(self._directory / role / f"{version}.yaml", text, durable=True)

    def holds(self, role: str, version: str, text: bytes) -> bool:
        """Whether this very release is stored, whoever deployed it and when. Raises as `put` does."""
        stored, document = self.text(role, version), check_metadata(text, f"{role}/{version}.yaml")
        if stored is None:
            return False
        existing = check_metadata(stored, f"{self._directory}/{role}/{version}.yaml")
        if _content(existing) != _content(document):
            raise NameTaken(f"{role}/{version} exists with other metadata; versions are never replaced, make a new one")
        return True

    def text(self, role: str, version: str) -> bytes | None:
        check_role_version(role, version)
        path = self._directory / role / f"{version}.yaml"
        return path.read_bytes() if path.exists() else None

    def versions(self) -> dict[str, list[str]]:
        """Role -> its versions."""
        roles = (path for path in self._directory.glob("[!.]*") if path.is_dir())
        return {role.name: sorted(path.stem for path in role.glob("v[0-9]*.yaml")) for role in roles}

    def origins(self, role: str) -> dict[str, Origin | None]:
        """Version -> where it came from; None for a release that does not say."""
        paths = sorted((self._directory / role).glob("v[0-9]*.yaml")) if role in self.versions() else []
        return {path.stem: _read_origin(path, path.stat().st_mtime_ns) for path in paths}

    def metadata(self, role: str, version: str) -> Mapping[str, Any]:
        """A parsed release, cached. Raises OSError, ConfigError, BadUsage."""
        check_role_version(role, version)
        path = self._directory / role / f"{version}.yaml"
        return _read_metadata(path, path.stat().st_mtime_ns)

    def has(self, role: str, version: str) -> bool:
        return (self._directory / role / f"{version}.yaml").exists()


def without_mounts(release: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the release as an earlier one is stored. The rest repeats its images, or only serves a first run."""
    stripped = copy.deepcopy(release)
    for processes in (stripped.get("daemons"), stripped.get("commands")):
        for process in processes.values() if isinstance(processes, dict) else ():
            if isinstance(process, dict) and process.keys() & {"named_volumes", "shipped_volumes"}:
                process.pop(MOUNTS_KEY, None)
            if isinstance(process, dict):
                process.pop("named_ports", None)
                process.pop("untracked_bases", None)
                process.pop("max_retries", None)
                process.pop("stops_on_error", None)
                process.pop("container_digest", None)
                process.pop("container_inputs", None)
                process.pop("layer_key", None)
    return stripped


def _content(release: Mapping[str, Any]) -> Mapping[str, Any]:
    return without_mounts(without_project_section(without_origin(release)))


@lru_cache(RELEASES_CACHED)
def _read_metadata(path: Path, _changed_at: int) -> dict[str, Any]:
    return check_metadata(path.read_bytes(), str(path))


@lru_cache(ORIGINS_CACHED)
def _read_origin(path: Path, _changed_at: int) -> Origin | None:
    try:
        return origin_of(check_metadata(path.read_bytes(), str(path)))
    except ManorError:  # the scheduler reports an invalid release
        return None
