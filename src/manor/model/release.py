"""A release, `runtime/ROLE/VERSION.yaml`: the one type that the compiler, the commands and the scheduler share.

Release files are free-form, and a newer manor may have written one. So a value of another shape counts as absent, and
whatever is not understood is stored again as it was read. The scheduler does not guess, though: it runs a release only
if all fields that say how to run it are valid.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from typing import Annotated, Any, Final, Literal, Self

import msgspec
from msgspec.structs import replace

from manor.model.documents import convert_leniently
from manor.model.network.service_map import MAX_WAIT_S_MAX
from manor.model.origin import Origin
from manor.model.project_section import PROJECT_KEY, MountRecord, ProjectSection, read_project_section
from manor.model.volumes.mounts import ServiceMounts, VolumeMount, unpinned_volumes

MAX_WAIT_S: Final = 30  # of a connection during a pause, by default
WATCH_S_MIN: Final = 10
WATCH_S_MAX: Final = 3_600
WatchAction = Literal["auto", "rollback", "alert", "off"]

# A release runs whatever is under these keys, which may be a user's own. `rules/releases.py` checks the role.
_FREE_KEYS: Final = frozenset({"role", "project", "origin", "encrypted", "external_volumes", "decoded_from"})
_FREE_SERVICE_KEYS: Final = frozenset(
    {"empty_mounts", "source", "hostname", "volume_mounts", "seeds", "untracked_bases", "assets"}
)
# In these fields of a service, None means that the key is absent.
_NEVER_NULL: Final = ("config", "architecture", "patient", "base_image")


class UpdateWatch(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What happens to a release that is clearly worse than the one before, and for how long after its update."""

    action: WatchAction = "auto"
    seconds: Annotated[int, msgspec.Meta(ge=WATCH_S_MIN, le=WATCH_S_MAX)] = 300


class Needs(msgspec.Struct, frozen=True, kw_only=True):
    cpu: float | None = None
    memory: int | None = None


class ImageSource(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A service's `image`, and the context of its `build` relative to the project."""

    image: str | None = None
    build: str | None = None


class HostnameRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a release records about a service's host name; see `deploy/deployment/assemble/hostnames.py`."""

    stated: str = ""  # in the Compose file
    kept: str | None = None


class ServiceRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A daemon or command of a release. `manor deploy --show` prints the fields in this order.

    Attributes:
        config: its container config in the image; /config/NAME.yaml by default.
        empty_mounts: the mount points whose source was missing.
        patient: it may be migrating its volumes while it starts, so it is awaited if that would not be seen.
        named_ports: the ports that its Compose file names. Without the list, its ports are no evidence of a failure.
        rebalance: its instances may be moved to spread them evenly.
        after_started: the daemons in its `after` that are not awaited for ever if they run.
        restarts_with: the daemons in its `after` whose replacement replaces it too, once they are ready.
        min_age_once: after one instance has reached `min-age`, the others count as soon as they are ready.
        start_ahead: while new instances wait for `min-age`, further ones start, up to one for each node.
        max_retries: how often a Compose project's migration may fail in a first deployment, if that is limited.
        stops_on_error: its Compose file has no `restart`, so it stays stopped after an error unless it is a server.
        architecture: that of its image. Without one, it may be placed on any node.
        assets: `DIRECTORY:URL_PATH` of its public files; see `ingress/assets.py`.
        named_volumes: the volumes that its container config mounts.
        shipped_volumes: those that start with the release's files. They have no node until they are written to.
        volume_mounts: its volumes and writable host directories, by mount point.
        exposed_ports: the ports that its container config exposes, such as `5432/tcp`.
        base_image: a digest of the image without its settings and mounted files.
        container_digest: a digest of its own image and settings, which changes when Docker would recreate it.
        container_inputs: the same, but of what the image was built from, so that every checkout gets the same one.
        layer_key: its instances take over the writable layers of those with the same key; its image by default.
        seeds: for each volume, a digest of the image's files at its mount point.
        image_digests: vagga's records of the images that it has pulled.
        untracked_bases: the other images that it is made from. Only a leader of 1.0.0 reads these.
    """

    image: str = ""
    config: str | None = None
    resources: Needs = Needs()

    # The Compose compiler writes these.
    empty_mounts: list[str] = []
    patient: bool | None = None
    named_ports: list[str] | None = None
    rebalance: bool = True
    after_started: list[str] = []
    restarts_with: list[str] = []
    min_age_once: bool = False
    start_ahead: bool = False
    max_retries: int | None = 0
    stops_on_error: bool = False
    architecture: str | None = None
    source: ImageSource | None = None
    hostname: HostnameRecord | None = None
    assets: str | None = None

    # Only the built image can tell these.
    named_volumes: list[str] = []
    shipped_volumes: list[str] = []
    volume_mounts: Mapping[str, VolumeMount] = {}
    exposed_ports: list[str] = []
    base_image: str | None = None
    container_digest: str | None = None
    container_inputs: str | None = None
    layer_key: str | None = None
    seeds: Mapping[str, str] = {}
    image_digests: Any = None
    untracked_bases: list[str] = []

    @property
    def read_only_volumes(self) -> set[str]:
        """The volumes that it mounts, but nowhere for writing."""
        mounts = self.volume_mounts.values()
        return {mount.volume for mount in mounts} - {mount.volume for mount in mounts if not mount.read_only}


class ReleaseSpec(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, dict=True):
    """The content of a release. The defaults describe one stored by 1.0.0 or earlier, and an empty one is false."""

    daemons: Mapping[str, ServiceRecord] = {}
    commands: Mapping[str, ServiceRecord] = {}
    role: dict[str, Any] | None = None  # the declaration as it is written; `declared_role` parses it
    project: ProjectSection | None = None
    origin: Origin | None = None
    update_watch: UpdateWatch | None = None  # None: the defaults for a Compose project, and otherwise no watch
    pause_max_wait: Annotated[int, msgspec.Meta(ge=0, le=MAX_WAIT_S_MAX)] | None = None  # in seconds
    container_format: int = 1  # of its container configs
    encrypted: dict[str, str] | None = None  # ciphertexts, by fingerprint
    external_volumes: list[str] = []
    setup_services: list[str] | None = None  # of a release that `manor run` made: those that it starts
    decoded_from: Mapping[str, Any] = {}  # no key of the file

    @classmethod
    def read(cls, document: Mapping[str, Any] | Self) -> Self:
        """Decode a release file. A release that is decoded already is returned as it is."""
        if not isinstance(document, Mapping):
            return document
        return replace(
            convert_leniently({**document, "daemons": {}, "commands": {}}, cls),
            daemons=_read_services(document.get("daemons")),
            commands=_read_services(document.get("commands")),
            project=read_project_section(document.get(PROJECT_KEY)),
            decoded_from=document,
        )

    @classmethod
    def read_runnable(cls, document: Any) -> Self:
        """Decode a release file for the scheduler, and fill in each `config`. Raises msgspec.ValidationError."""
        try:
            release = replace(msgspec.convert(document, cls), decoded_from=document)
        except msgspec.ValidationError:
            msgspec.convert(_without_free_keys(document), cls)
            release = cls.read(document)
        for kind in ("daemons", "commands"):
            for entry in document.get(kind, {}).values():
                _require_values(kind, entry)
        return release.map_services(
            lambda name, record: record if record.config else replace(record, config=f"/config/{name}.yaml")
        )

    @cached_property
    def runnable(self) -> Self | None:
        """The release as the scheduler will see it, or None if that would refuse it."""
        try:
            return self.read_runnable(self.document)
        except msgspec.ValidationError:
            return None

    @cached_property
    def document(self) -> Mapping[str, Any]:
        """The release as it is stored. Only the fields that were replaced differ from what was read."""
        original = self.read(self.decoded_from)
        document: Mapping[str, Any] = _apply_difference(self.decoded_from, original._known(), self._known())
        return document

    def _known(self) -> Any:
        return msgspec.to_builtins(replace(self, decoded_from={}), enc_hook=str)  # the compiler subclasses `str`

    def __bool__(self) -> bool:
        return self != type(self)()

    @property
    def services(self) -> dict[str, ServiceRecord]:
        return {**self.daemons, **self.commands}

    @property
    def images(self) -> list[str]:
        return sorted({record.image for record in (*self.daemons.values(), *self.commands.values())})

    @property
    def max_wait_s(self) -> int:
        """How long a connection may wait during a pause: not at all if the stored release predates pauses."""
        if self.pause_max_wait is not None:
            return self.pause_max_wait
        return MAX_WAIT_S if self.origin is not None and self.origin.holds_connections else 0

    @property
    def written_watch(self) -> WatchAction | None:
        """The watch's action, unless that is only the default. A written `auto` allows more rollbacks than none."""
        if self.update_watch is None:
            return None
        is_written = "action" in (self.document.get("update_watch") or {})
        return self.update_watch.action if is_written else None

    @cached_property
    def service_mounts(self) -> Mapping[str, ServiceMounts]:
        """The volumes of each daemon and command."""
        mounts = {
            name: ServiceMounts.of(record.named_volumes, record.shipped_volumes, record.volume_mounts)
            for name, record in {**self.commands, **self.daemons}.items()
        }
        counts = {name: options.get("instances") for name, options in self.declared("daemons").items()}
        on_every_node = [name for name, count in counts.items() if isinstance(count, Mapping) and "per-node" in count]
        per_node = unpinned_volumes(((name, mounts[name].volumes) for name in self.daemons), on_every_node)
        return {name: replace(service, per_node=service.volumes & per_node) for name, service in mounts.items()}

    @property
    def named_volumes(self) -> set[str]:
        return {volume for service in self.services.values() for volume in service.named_volumes}

    @property
    def shipped_volumes(self) -> set[str]:
        return {volume for service in self.services.values() for volume in service.shipped_volumes}

    @property
    def mounts(self) -> list[MountRecord]:
        return [] if self.project is None else self.project.mounts

    @property
    def update_options(self) -> Mapping[str, Any]:
        """The role's `update` section as it is written."""
        return (self.role or {}).get("update") or {}

    def declared(self, kind: str) -> dict[str, Mapping[str, Any]]:
        """Return the written options of the role's `daemons`, `commands`, `volumes` or `backups`, by name."""
        entries = (self.role or {}).get(kind) or {}
        return {name: options or {} for name, options in entries.items()}

    def with_dependents(self, daemons: Iterable[str]) -> list[str]:
        """Return the daemons, and then all that restart with them, transitively."""
        found = list(dict.fromkeys(daemons))
        for name in found:
            found += [other for other, one in self.daemons.items() if name in one.restarts_with and other not in found]
        return found

    def map_services(self, change: Callable[[str, ServiceRecord], ServiceRecord]) -> Self:
        """Return the release with each daemon and command replaced by `change` of its name and record."""
        daemons = {name: change(name, record) for name, record in self.daemons.items()}
        commands = {name: change(name, record) for name, record in self.commands.items()}
        return replace(self, daemons=daemons, commands=commands)

    def with_services_of(self, other: Self, kinds: Mapping[str, str]) -> Self:
        """Return the release with some services of another one, including their unknown fields.

        `kinds` maps their names to `daemons` or `commands`.
        """
        document = dict(self.document)
        for name, kind in kinds.items():
            document[kind] = {**document.get(kind, {}), name: other.document[kind][name]}
        return self.read(document)

    def with_role(self, **options: object) -> Self:
        return replace(self, role={**(self.role or {}), **options})

    def with_update_order(self, daemon: str, order: str | None) -> Self:
        """Return the release with a daemon's `update-order` set, or left to the scheduler."""
        daemons = (self.role or {})["daemons"]
        options = {option: value for option, value in daemons[daemon].items() if option != "update-order"}
        if order is not None:
            options["update-order"] = order
        return self.with_role(daemons={**daemons, daemon: options})


class ReleaseBase(msgspec.Struct, frozen=True, kw_only=True):
    """What a node tells a deployer about a role: a stored release, and what the next one is built with."""

    release: dict[str, Any]  # empty if no version was named
    fingerprint_key: str  # to compare secrets with those of that release
    machine: str  # the node's, as in `uname -m`


def _read_services(entries: object) -> dict[str, ServiceRecord]:
    named = entries.items() if isinstance(entries, Mapping) else ()
    return {name: convert_leniently(entry, ServiceRecord) for name, entry in named if isinstance(entry, Mapping)}


def _without_free_keys(document: Any) -> Any:
    def without(keys: frozenset[str], part: Any) -> Any:
        return {key: part[key] for key in part if key not in keys} if isinstance(part, Mapping) else part

    rest = without(_FREE_KEYS, document)
    for kind in ("daemons", "commands"):
        if isinstance(rest, dict) and isinstance(rest.get(kind), Mapping):
            rest[kind] = {name: without(_FREE_SERVICE_KEYS, entry) for name, entry in rest[kind].items()}
    return rest


def _require_values(kind: str, entry: Mapping[str, Any]) -> None:
    """Refuse a service that lacks what the struct leaves optional for a release that is not built yet."""
    if "image" not in entry:
        raise msgspec.ValidationError(f"Object missing required field `image` - at `$.{kind}[...]`")
    for key in _NEVER_NULL:
        if entry.get(key, "") is None:
            raise msgspec.ValidationError(f"Expected a value, got `null` - at `$.{kind}[...].{key}`")


def _apply_difference(document: Any, before: Any, after: Any) -> Any:
    """Return a document with the changes that lead from `before`, its known part, to `after`. It is not modified."""
    if not isinstance(after, dict):
        return list(after) if isinstance(after, tuple) else after
    if not isinstance(before, dict):
        document = before = {}
    removed = before.keys() - after.keys()
    changed = {key: value for key, value in document.items() if key not in removed}
    for key, value in after.items():
        if key not in before or before[key] != value:
            changed[key] = _apply_difference(document.get(key), before.get(key), value)
    return changed
