"""A resolved Compose project as structs. Fields have the names of Compose's keys, in their long form.

Only keys that a compiler reads have a field; `keys.py` says what happens to the others. Sizes are bytes, durations are
seconds, and paths on this machine are absolute.
"""

from typing import Any, Final, Literal

import msgspec

Condition = Literal["service_started", "service_healthy", "service_completed_successfully"]

FILE_MODE: Final = 0o444  # of a secret or config
NO_TEST: Final = ["NONE"]
UNUSED_BUILD: Final = "x-manor unused build"  # the `build` of a service whose `image` is pulled


class _Section(msgspec.Struct, frozen=True):
    """A mapping of a Compose file."""


class FileUse(_Section, frozen=True, kw_only=True):
    """An entry of a service's `secrets` or `configs`."""

    source: str
    target: str | None = None
    uid: str | None = None
    gid: str | None = None
    mode: int = FILE_MODE


class Build(_Section, frozen=True, kw_only=True):
    context: str = "."  # a directory, or a URL
    dockerfile: str = "Dockerfile"
    dockerfile_inline: str | None = None
    target: str | None = None
    args: dict[str, str] = {}
    additional_contexts: dict[str, str] = {}
    secrets: list[FileUse] = []
    ssh: Any = None  # `ID` or `ID=PATH` in a list, or a mapping
    pull: bool = False
    no_cache: bool = False


class Healthcheck(_Section, frozen=True, kw_only=True):
    """A service's `healthcheck`. A field that is None is inherited from the image."""

    test: list[str] | None = None
    interval: float | None = None
    timeout: float | None = None
    start_period: float | None = None
    start_interval: float | None = None
    retries: int | None = None
    disable: bool = False

    @property
    def is_disabled(self) -> bool:
        return self.disable or (self.test or [])[:1] == NO_TEST


class Hook(_Section, frozen=True, kw_only=True):
    """An entry of `post_start` or `pre_stop`."""

    command: list[str] | None = None
    user: str = ""
    working_dir: str = ""
    environment: dict[str, str | None] = {}
    privileged: bool = False


class Dependency(_Section, frozen=True, kw_only=True):
    condition: Condition = "service_started"
    required: bool = True
    restart: bool = False


class Port(_Section, frozen=True, kw_only=True):
    target: int
    published: str = ""  # a number or a range; empty or "0" means any
    protocol: str = "tcp"
    host_ip: str | None = None
    mode: str = "ingress"


class Attachment(_Section, frozen=True, kw_only=True):
    """A service's place in one network."""

    aliases: list[str] = []


class VolumeOptions(_Section, frozen=True, kw_only=True):
    nocopy: bool = False
    subpath: str | None = None


class BindOptions(_Section, frozen=True, kw_only=True):
    """The `bind` section of a mount. The short syntax always has this section."""

    create_host_path: bool = True
    propagation: str = ""


class TmpfsOptions(_Section, frozen=True, kw_only=True):
    size: int | None = None
    mode: int | None = None


class Mount(_Section, frozen=True, kw_only=True):
    """An entry of a service's `volumes`."""

    type: str
    target: str
    source: str = ""  # a path for `bind`; for `volume` its key, or empty if it is anonymous
    written: str = msgspec.field(default="", name="x-written")  # the source of a `bind` before it was made absolute
    read_only: bool = False
    volume: VolumeOptions = VolumeOptions()
    tmpfs: TmpfsOptions = TmpfsOptions()
    bind: BindOptions | None = None


class Ulimit(_Section, frozen=True, kw_only=True):
    soft: int
    hard: int


class Amounts(_Section, frozen=True, kw_only=True):
    cpus: float | None = None
    memory: int | None = None
    pids: int | None = None


class Resources(_Section, frozen=True, kw_only=True):
    limits: Amounts = Amounts()
    reservations: Amounts = Amounts()


class Preference(_Section, frozen=True, kw_only=True):
    spread: str | None = None


class Placement(_Section, frozen=True, kw_only=True):
    constraints: list[str] = []
    preferences: list[Preference] = []
    max_replicas_per_node: int | None = None


class UpdateConfig(_Section, frozen=True, kw_only=True):
    order: str | None = None
    parallelism: int | None = None
    delay: float | None = None
    monitor: float | None = None
    failure_action: str | None = None


class RestartPolicy(_Section, frozen=True, kw_only=True):
    condition: str | None = None
    max_attempts: int | None = None


class Deploy(_Section, frozen=True, kw_only=True):
    mode: str = "replicated"
    replicas: int | None = None
    resources: Resources = Resources()
    placement: Placement = Placement()
    update_config: UpdateConfig = UpdateConfig()
    restart_policy: RestartPolicy = RestartPolicy()


class Logging(_Section, frozen=True, kw_only=True):
    driver: str = ""


class ServiceSpec(_Section, frozen=True, kw_only=True):
    """One service. `env_file` is already part of `environment`."""

    image: str = ""
    build: Build | None = None
    unused_build: Build | None = msgspec.field(default=None, name=UNUSED_BUILD)
    pull_policy: str = ""
    pull_refresh_after: str = ""
    profiles: list[str] = []

    command: list[str] | None = None
    entrypoint: list[str] | None = None
    working_dir: str | None = None
    user: str | None = None
    group_add: list[str] = []
    environment: dict[str, str | None] = {}
    init: bool | None = None
    restart: str | None = None
    stop_signal: str | None = None
    stop_grace_period: float | None = None
    healthcheck: Healthcheck = Healthcheck()
    depends_on: dict[str, Dependency] = {}
    post_start: list[Hook] = []
    pre_stop: list[Hook] = []

    hostname: str | None = None
    container_name: str | None = None
    ports: list[Port] = []
    expose: list[str] = []
    networks: dict[str, Attachment] = {}
    network_mode: str | None = None
    links: list[str] = []
    extra_hosts: list[str] = []  # NAME=ADDRESS
    dns: list[str] = []
    dns_search: list[str] = []

    volumes: list[Mount] = []
    tmpfs: list[str] = []
    shm_size: int | None = None
    secrets: list[FileUse] = []
    configs: list[FileUse] = []
    read_only: bool = False
    logging: Logging = Logging()

    cap_add: list[str] = []
    security_opt: list[str] = []
    cap_drop: list[str] = []
    sysctls: dict[str, str] = {}
    ulimits: dict[str, int | Ulimit] = {}
    cpu_shares: int | None = None
    cpu_quota: int | None = None
    cpu_period: int | None = None
    deploy: Deploy = Deploy()

    # Synonyms of keys in `deploy`. Read them through the properties below.
    scale: int | None = None
    cpus: float | None = None
    mem_limit: int | None = None
    mem_reservation: int | None = None
    pids_limit: int | None = None

    @property
    def replicas(self) -> int | None:
        return self.deploy.replicas if self.scale is None else self.scale

    @property
    def limits(self) -> Amounts:
        """The CPU, memory and process limits. None means no limit, which a file can also write as 0 or -1."""
        limits = self.deploy.resources.limits
        quota = self.cpu_quota and self.cpu_quota / (self.cpu_period or 100_000)
        return Amounts(
            cpus=max(self.cpus or limits.cpus or quota or 0, 0) or None,
            memory=max(self.mem_limit or limits.memory or 0, 0) or None,
            pids=max(self.pids_limit or limits.pids or 0, 0) or None,
        )

    @property
    def reservations(self) -> Amounts:
        reserved = self.deploy.resources.reservations
        memory = reserved.memory if self.mem_reservation is None else self.mem_reservation
        return Amounts(cpus=reserved.cpus, memory=memory)

    @property
    def variables(self) -> dict[str, str]:
        """The variables of `environment` that have a value."""
        return {name: value for name, value in self.environment.items() if value is not None}


class NetworkSpec(_Section, frozen=True, kw_only=True):
    name: str = ""
    external: bool = False
    internal: bool = False


class VolumeSpec(_Section, frozen=True, kw_only=True):
    name: str = ""
    external: bool = False
    driver: str = "local"
    driver_opts: dict[str, str] = {}
    extension: Any = msgspec.field(default=None, name="x-manor")

    @property
    def has_driver(self) -> bool:
        return self.driver != "local" or bool(self.driver_opts)

    @property
    def bind_path(self) -> str:
        """The host directory that `driver_opts` binds, or an empty string."""
        options = self.driver_opts.get("o", "").split(",")
        return self.driver_opts.get("device", "") if "bind" in options or "rbind" in options else ""


class FileSpec(_Section, frozen=True, kw_only=True):
    """A top-level secret or config."""

    file: str | None = None
    content: str | None = None
    environment: str | None = None
    external: bool = False
    driver: str | None = None
    template_driver: str | None = None


class ProjectSpec(_Section, frozen=True, kw_only=True):
    """The active services, and the resources that they use."""

    services: dict[str, ServiceSpec] = {}
    networks: dict[str, NetworkSpec] = {}
    volumes: dict[str, VolumeSpec] = {}
    secrets: dict[str, FileSpec] = {}
    configs: dict[str, FileSpec] = {}


def project_spec(data: dict[str, Any]) -> ProjectSpec:
    """Convert the parser's data, which it has validated. String values stay `Located`."""
    services = {}
    for name, service in data["services"].items():
        networks = {key: attachment or {} for key, attachment in service.get("networks", {}).items()}
        services[name] = service | {"networks": networks, "deploy": service.get("deploy") or {}}
    return msgspec.convert(_plain(data | {"services": services}), ProjectSpec)


def _plain(value: Any) -> Any:
    """Replace the parser's subclasses of keys, numbers and mappings, which msgspec does not accept."""
    if isinstance(value, dict):
        return {str(key): _plain(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [_plain(inner) for inner in value]
    kind = next((kind for kind in (bool, int, float) if isinstance(value, kind)), None)
    return kind(value) if kind else value
