"""The structs that the compiler writes where a reader's own cannot tell a stated default from an absent key.

Their fields are in the order in which they are written. Another order would change every release, and restart it.
"""

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from msgspec import UNSET, Struct, UnsetType

from manor.deploy.compose.spec import Ulimit
from manor.deploy.compose.steps import BaseStep, ContainerStep, GeneratedStep
from manor.host.lithos_files.container import DataVolume, Hook, ImagePath, Readonly, RootDir
from manor.model.declaration import Placement, Resources, Step, VolumeOptions
from manor.vagga.steps.image_overrides import ImageConfig
from manor.vagga.steps.image_probes import StartRules


class GeneratedContainer(Struct, frozen=True):
    setup: list[GeneratedStep]
    auto_clean: bool = False
    layered: bool = False

    @property
    def base(self) -> BaseStep | str:
        """The step that makes its base image, or the name of the container that it continues."""
        first = self.setup[0]
        assert isinstance(first, BaseStep | ContainerStep)
        return first.container if isinstance(first, ContainerStep) else first


class ImageOverrides(ImageConfig, frozen=True, tag="ImageConfig"):
    key_order: ClassVar = (
        "entrypoint", "command", "user", "groups", "work_dir", "search_path", "unset_environ", "stop_signal", "expose",
        "health_check", "start_rules", "ready_port", "mounted",
    )  # fmt: skip


class StatedStartRules(StartRules, frozen=True, kw_only=True):
    patient: bool


class NamedVolume(DataVolume, frozen=True):
    key_order: ClassVar = ("name", "owned", "read_only", "seed", "subpath")


class UnnamedVolume(DataVolume, frozen=True):
    key_order: ClassVar = ("read_only", "seed", "subpath", "name", "adopts", "replica_names", "owned")


class HostDirectory(Struct, frozen=True, tag="Persistent"):
    path: str


class TmpfsMount(Struct, frozen=True, tag="Tmpfs"):
    size: int
    mode: str
    user: int | UnsetType | None = UNSET
    group: int | UnsetType | None = UNSET


class EncryptedFile(Struct, frozen=True, kw_only=True, tag="SecretFile"):
    mode: str
    user: str | None = None
    group: str | None = None
    content: str


GeneratedVolume = DataVolume | ImagePath | Readonly | RootDir | HostDirectory | TmpfsMount | EncryptedFile


class ServiceConfig(Struct, frozen=True, kw_only=True):
    """The options of `ContainerConfig` that a service overrides in its image's config."""

    extends: str | None = None
    kind: str | None = None
    hostname: str
    unique_hostname: bool = False
    stateful_hostname: str | None = None
    pid_1: bool
    init: bool = False
    kill_if_unhandled: bool = False
    sysctls: Mapping[str, str] = {}
    restart: str | None = None
    restart_limit: int | None = None
    depends_on: Sequence[str] = ()
    writable_root: bool = True
    discard_output: bool = False
    kill_timeout: float | None = None
    memory_limit: int | None = None
    cpu_quota: float | None = None
    cpu_shares: int | None = None
    pids_limit: int | None = None
    ulimits: Mapping[str, int | Ulimit] = {}
    drop_capabilities: Sequence[str] = ()
    add_capabilities: Sequence[str] = ()
    set_id: bool = False
    networks: Sequence[str] = ()
    internal: bool = False
    extra_hosts: Mapping[str, str | list[str]] = {}
    host_network: bool = False
    shared_network: str | None = None
    dns: Sequence[str] = ()
    dns_search: Sequence[str] = ()
    volumes: Mapping[str, GeneratedVolume] = {}
    secret_environ: Mapping[str, str] = {}
    writable_root_on_disk: bool = False
    hidden_files: Sequence[str] = ()
    post_start: Sequence[Hook] = ()
    pre_stop: Sequence[Hook] = ()
    pre_stop_timeout: float = 0
    secret_arguments: Mapping[str, str] = {}
    executable: str | None = None


class DaemonEntry(Struct, frozen=True, kw_only=True):
    instances: int | Mapping[str, Any] | None = None
    after: Sequence[str] = ()
    placement: Placement = Placement()
    resources: Resources = Resources()
    update_order: str | None = None
    aliases: Sequence[str] = ()
    networks: Sequence[str] = ()
    publish: Sequence[str] = ()
    domains: Sequence[str] = ()
    routes: Sequence[Mapping[str, Any]] = ()


class CommandEntry(Struct, frozen=True, kw_only=True):
    schedule: object = None
    timezone: str | None = None
    on: str = "one"
    before_deploy: bool = False
    after: Sequence[str] = ()


class ShareStep(Struct, frozen=True):
    share: str
    hold: str


class WatchEntry(Struct, frozen=True):
    action: str | None = None
    seconds: int | None = None


class UpdateEntry(Struct, frozen=True, kw_only=True):
    steps: Sequence[Step | ShareStep] = ()
    batch: int | str | None = None
    min_age: float = 0
    up_timeout: int
    on_failure: str = "rollback"


class CanaryOnlyUpdate(UpdateEntry, frozen=True):
    key_order: ClassVar = ("batch", "min_age", "up_timeout", "on_failure", "steps")


class RoleEntry(Struct, frozen=True, kw_only=True):
    daemons: Mapping[str, DaemonEntry]
    commands: Mapping[str, CommandEntry]
    update: UpdateEntry
    networks: Sequence[str] = ()
    backups: Mapping[str, Any] = {}
    no_backup: Sequence[str] = ()
    volumes: Mapping[str, VolumeOptions] = {}
