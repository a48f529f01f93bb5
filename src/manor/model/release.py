"""A release, `runtime/ROLE/VERSION.yaml`, as commands and the web UI read and build it.

Release files are free-form, and a newer manor may have written one. So a value of another shape counts as absent, and
whatever is not understood is kept. The scheduler reads the same file strictly, as a `Version`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any, Self

import msgspec
from msgspec.structs import replace

from manor.delivery.origin import Origin
from manor.delivery.project_section import PROJECT_KEY, MountRecord, ProjectSection, read_project_section
from manor.model.documents import convert_leniently
from manor.model.versions import UpdateWatch
from manor.volumes.mounts import VolumeMount


class ImageSource(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A service's `image`, and the context of its `build` relative to the project."""

    image: str | None = None
    build: str | None = None


class HostnameRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a release records about a service's host name; see `deployment/assemble/hostnames.py`."""

    stated: str = ""  # in the Compose file
    kept: str | None = None


class ServiceRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A daemon or command of a release. `manor deploy --show` prints the fields in this order.

    Attributes:
        config: its container config in the image; /config/NAME.yaml by default.
        empty_mounts: the mount points whose source was missing.
        patient: no update is rolled back while it starts on a new volume, or with a new `base_image`.
        named_ports: the ports that its Compose file names. Without the list, its ports are no evidence of a failure.
        rebalance: its instances may be moved to spread them evenly.
        after_started: the daemons in its `after` that are not awaited for ever if they run.
        min_age_once: after one instance has reached `min-age`, the others count as soon as they are ready.
        start_ahead: while new instances wait for `min-age`, further ones start, up to one for each node.
        architecture: that of its image. Without one, it may be placed on any node.
        named_volumes: the volumes that its container config mounts.
        shipped_volumes: those that start with the release's files. They have no node until they are written to.
        volume_mounts: its volumes and writable host directories, by mount point.
        exposed_ports: the ports that its container config exposes, such as `5432/tcp`.
        base_image: a digest of the image without its settings and mounted files.
        seeds: for each volume, a digest of the image's files at its mount point.
        image_digests: vagga's records of the images that it has pulled.
        untracked_bases: the other images that it is made from: local ones, and those named by digest.
    """

    image: str = ""
    config: str | None = None

    # The Compose compiler writes these.
    empty_mounts: list[str] = []
    patient: bool | None = None
    named_ports: list[str] | None = None
    rebalance: bool = True
    after_started: list[str] = []
    min_age_once: bool = False
    start_ahead: bool = False
    architecture: str | None = None
    source: ImageSource | None = None
    hostname: HostnameRecord | None = None

    # Only the built image can tell these.
    named_volumes: list[str] = []
    shipped_volumes: list[str] = []
    volume_mounts: Mapping[str, VolumeMount] = {}
    exposed_ports: list[str] = []
    base_image: str | None = None
    seeds: Mapping[str, str] = {}
    image_digests: Any = None
    untracked_bases: list[str] = []


class ReleaseSpec(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, dict=True):
    """The content of a release. The defaults describe those of older clients, and an empty one is false."""

    daemons: Mapping[str, ServiceRecord] = {}
    commands: Mapping[str, ServiceRecord] = {}
    role: Mapping[str, Any] | None = None  # the declaration as it is written; `declared_role` parses it
    project: ProjectSection | None = None
    origin: Origin | None = None
    update_watch: UpdateWatch | None = None
    container_format: int = 1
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

    def map_services(self, change: Callable[[str, ServiceRecord], ServiceRecord]) -> Self:
        """Return the release with each daemon and command replaced by `change` of its name and record."""
        daemons = {name: change(name, record) for name, record in self.daemons.items()}
        commands = {name: change(name, record) for name, record in self.commands.items()}
        return replace(self, daemons=daemons, commands=commands)

    def with_services_of(self, other: ReleaseSpec, kinds: Mapping[str, str]) -> Self:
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
