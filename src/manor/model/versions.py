"""Version ordering, and the format of a release file, `runtime/ROLE/VERSION.yaml`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal

import msgspec

from manor.delivery.origin import ORIGIN, origin_of
from manor.model.network.service_map import MAX_WAIT_S_MAX

MAX_WAIT_S: Final = 30  # of a connection during a pause, by default
WATCH_S_MIN: Final = 10
WATCH_S_MAX: Final = 3_600
WatchAction = Literal["auto", "rollback", "alert", "off"]

_IS_VERSION: Final = re.compile(r"v[0-9]")
_PARTS: Final = re.compile(
    r"v?(?P<tag>.*?)(?:\+(?P<build>.*?))?(?:-(?P<commits>[0-9]+)-g[0-9a-f]{4,})?(?P<dirty>-dirty)?", re.DOTALL
)
_TOKEN: Final = re.compile(r"[0-9]+|[a-z]+")
_POST_RELEASE_WORDS: Final = frozenset({"build", "fix", "hotfix", "p", "patch", "pl", "post", "r", "rev"})

# What may follow a common prefix of two versions, in ascending order.
_DEV, _PRE_RELEASE, _END, _DIRTY, _COMMITS, _POST_RELEASE, _NUMBER, _WORD = range(8)


def version_key(name: str) -> list[tuple[int, int, str]]:
    """Return the sort key of a version name in the style of SemVer, PEP 440 or `git describe`.

    `v2-rc.1 < v2-rc.1-3-g93e889d < v2 < v2-dirty < v2-10-g93e889d < v2.post1 < v2.0 < v10`. The first word after the
    numbers marks a pre-release, unless it is a known post-release word or a final letter, as in `v1.1.1a`.
    """
    parts = _PARTS.fullmatch(name.lower())
    assert parts is not None, "every group is optional"
    tag, key, in_suffix = parts["tag"], [], False
    for token in _TOKEN.finditer(tag):
        word, before = token[0], tag[token.start() - 1]
        if word.isdigit():
            key.append((_NUMBER, int(word), ""))
            continue
        if word == "dev" and before == ".":
            rank = _DEV
        elif in_suffix:
            rank = _WORD
        elif word in _POST_RELEASE_WORDS or (token.start() == len(tag) - 1 and before.isdigit()):
            rank = _POST_RELEASE
        else:
            rank = _PRE_RELEASE
        key.append((rank, 0, word))
        in_suffix = True
    if parts["commits"]:
        key.append((_COMMITS, int(parts["commits"]), ""))
    key.append((_DIRTY if parts["dirty"] else _END, 0, ""))
    build = _TOKEN.findall(parts["build"] or "")
    return key + [(_NUMBER, int(word), "") if word.isdigit() else (_WORD, 0, word) for word in build]


class Needs(msgspec.Struct, frozen=True, kw_only=True):
    cpu: float | None = None
    memory: int | None = None


class Process(msgspec.Struct, frozen=True, kw_only=True):
    """A daemon or command of one version."""

    image: str
    config: str = ""  # in the image; `read_versions` fills in /config/NAME.yaml
    architecture: str = ""  # of the image; empty if it may be placed on any node
    resources: Needs = Needs()
    named_volumes: tuple[str, ...] = ()  # that its container config mounts
    shipped_volumes: tuple[str, ...] = ()  # likewise, but they have no node until they are written to
    volume_mounts: Any = None  # unparsed; see `volumes/mounts.py`
    exposed_ports: tuple[str, ...] = ()  # that its container config exposes, such as `5432/tcp`
    named_ports: tuple[str, ...] | None = None  # those that its Compose file names; None: no evidence is weighed
    min_age_once: bool = False  # after one instance has reached `min-age`, the others count as soon as they are ready
    start_ahead: bool = False  # while new instances wait for `min-age`, further ones start, up to one for each node
    after_started: tuple[str, ...] = ()  # those of its `after` that are not awaited for ever if they run
    patient: bool = False  # no update is rolled back while it starts on a new volume, or with a new `base_image`
    rebalance: bool = True  # its instances may be moved to spread them evenly
    base_image: str = ""  # a digest of the image without its settings and mounted files; empty if unknown
    source: Any = None  # these three are unparsed; see `ServiceRecord`
    image_digests: Any = None
    untracked_bases: Any = None


class UpdateWatch(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What happens to a release that is clearly worse than the one before, and for how long after its update."""

    action: WatchAction = "auto"
    seconds: Annotated[int, msgspec.Meta(ge=WATCH_S_MIN, le=WATCH_S_MAX)] = 300


class Version(msgspec.Struct, frozen=True, kw_only=True):
    daemons: dict[str, Process] = {}
    commands: dict[str, Process] = {}
    role: Any = None  # the role's declaration, unparsed; see `rules/releases.py`
    project: Any = None  # unparsed; see `delivery/project_section.py`
    update_watch: UpdateWatch | None = None  # None: the defaults for a Compose project, and otherwise no watch
    container_format: int = 1  # of its container configs
    setup_services: tuple[str, ...] | None = None  # of a release that `manor run` made: those that it starts
    pause_max_wait: Annotated[int, msgspec.Meta(ge=0, le=MAX_WAIT_S_MAX)] | None = None  # in seconds
    origin: Any = None  # unparsed; see `delivery/origin.py`

    @property
    def max_wait_s(self) -> int:
        """Return how long a connection may wait during a pause: not at all if an older manor made the release."""
        if self.pause_max_wait is not None:
            return self.pause_max_wait
        origin = origin_of({ORIGIN: self.origin})
        return MAX_WAIT_S if origin is not None and origin.holds_connections else 0

    @property
    def images(self) -> list[str]:
        return sorted({process.image for process in (*self.daemons.values(), *self.commands.values())})


class Versions(msgspec.Struct, frozen=True):
    """The releases in `runtime/ROLE`. Keys that do not look like versions are parameters of the role."""

    usable: dict[str, Version] = msgspec.field(default_factory=dict)
    bad: dict[str, str] = msgspec.field(default_factory=dict)  # version -> why not
    architectures: dict[str, str] = msgspec.field(default_factory=dict)  # by image, where a release records it

    @property
    def newest_first(self) -> list[str]:
        return sorted(self.usable, key=lambda name: (version_key(name), name), reverse=True)


def read_versions(metadata: object) -> Versions:
    found = Versions()
    for name, value in sorted(metadata.items()) if isinstance(metadata, Mapping) else ():
        if _IS_VERSION.match(name):
            problem = version_problem(value)
            if problem is None:
                found.usable[name] = _complete(msgspec.convert(value or {}, Version))
            else:
                found.bad[name] = problem
    for version in found.usable.values():
        for process in (*version.daemons.values(), *version.commands.values()):
            if process.architecture:
                found.architectures[process.image] = process.architecture
    return found


def _complete(version: Version) -> Version:
    def with_config(processes: dict[str, Process]) -> dict[str, Process]:
        return {
            name: process if process.config else msgspec.structs.replace(process, config=f"/config/{name}.yaml")
            for name, process in processes.items()
        }

    return msgspec.structs.replace(
        version, daemons=with_config(version.daemons), commands=with_config(version.commands)
    )


def version_problem(value: Any) -> str | None:
    """Return why the value is not a valid release, or None."""
    try:
        msgspec.convert(value or {}, Version)
    except msgspec.ValidationError as error:
        return str(error)
    return None
