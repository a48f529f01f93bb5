"""master.yaml, and the paths derived from it."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from functools import cached_property
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec

from manor.config.units import AbsolutePath, Check, Pattern
from manor.host.lithos_files.field_types import ID_MAX, OptionPath, PortRanges, Span, Timeout, span_up_to
from manor.host.lithos_files.sandbox import OWN_IDS_COUNT
from manor.host.lithos_files.switch_request import DEFAULT_RUNTIME_DIR

DEFAULT_MASTER_CONFIG: Final = Path("/etc/lithos/master.yaml")
# 4096 ranges, above those that useradd puts in /etc/subuid and below 2**31, which some programs read as negative.
DEFAULT_ID_POOL: Final = Span(0x4000_0000, 0x4FFF_FFFF)
PREFIX_MIN, PREFIX_MAX = 8, 28

LogLevel = Annotated[
    str, Pattern(r"(?i:error|warn|warning|info|debug|trace)", "write error, warn, info, debug or trace")
]
Facility = Literal[
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv", "ftp",
    "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7",
]  # fmt: skip


def _network_problem(text: str) -> str | None:
    try:
        prefix = ipaddress.IPv4Network(text).prefixlen
    except ValueError as error:
        return f"{error}; write an IPv4 network such as 10.214.0.0/16"
    if not PREFIX_MIN <= prefix <= PREFIX_MAX:
        return f"the prefix is /{prefix}; write one from /{PREFIX_MIN} to /{PREFIX_MAX}"
    return None


def _service_range_problem(text: str) -> str | None:
    return _network_problem(text) if text.endswith("/16") else "write a /16 network such as 10.213.0.0/16"


def _overlay_range_problem(text: str) -> str | None:
    return _network_problem(text) if text.endswith("/13") else "write a /13 network such as 10.216.0.0/13"


LinkName = Annotated[
    str, Pattern(r"[A-Za-z][A-Za-z0-9_.-]{0,14}", "write a letter and up to 14 of letters, digits, `_.-`")
]


class MasterConfig(msgspec.Struct, frozen=True, kw_only=True):
    """master.yaml. Paths are as written; `Places` resolves them."""

    sandboxes_dir: str = "sandboxes"
    processes_dir: str = "processes"
    runtime_dir: AbsolutePath = DEFAULT_RUNTIME_DIR
    state_dir: str = "state"
    log_dir: AbsolutePath = "/var/log/lithos"
    log_level: LogLevel = "warn"
    syslog_facility: Facility | None = None
    cgroup_name: str = "lithos.slice"
    id_pool: Annotated[Span, span_up_to(ID_MAX)] = DEFAULT_ID_POOL
    bridge: LinkName = "lithos0"
    bridge_addresses: Annotated[str, Check(_network_problem)] = "10.214.0.0/16"
    routed_addresses: Annotated[str, Check(_network_problem)] = "10.215.0.0/16"
    service_addresses: Annotated[str, Check(_service_range_problem)] = "10.213.0.0/16"
    overlay_addresses: Annotated[str, Check(_overlay_range_problem)] = "10.216.0.0/13"
    services_file: AbsolutePath = "/var/lib/verwalter/services.json"
    ingress_ports_file: AbsolutePath = "/run/manor-ingress/ports.json"
    open_host_ports: PortRanges = (Span(53, 53), Span(80, 80), Span(443, 443))
    open_link_local_ports: PortRanges = (Span(53, 53),)  # some clouds serve DNS there
    open_firewall: bool = True
    drain_delay: Timeout = 5.0

    def __problems__(self) -> Iterable[tuple[OptionPath, str]]:
        if self.id_pool.low < OWN_IDS_COUNT or self.id_pool.high - self.id_pool.low + 1 < OWN_IDS_COUNT:
            yield (
                ("id_pool",),
                f"the pool needs at least {OWN_IDS_COUNT} ids, from {OWN_IDS_COUNT} up; widen or move it",
            )
        if ipaddress.IPv4Network(self.routed_addresses).overlaps(ipaddress.IPv4Network(self.service_addresses)):
            yield ("routed_addresses",), "`routed-addresses` overlaps `service-addresses`; choose separate ranges"
        parts = self.cgroup_name.split("/")
        if "" in parts or ".." in parts or "." in parts:
            yield ("cgroup_name",), f"`{self.cgroup_name}` is not a cgroup path; write names joined by `/`"


class Places(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """The absolute paths of one master, derived from the master config and its directory."""

    config_file: Path
    sandboxes: Path
    processes: Path
    runtime: Path
    state: Path
    logs: Path

    @classmethod
    def of(cls, config: MasterConfig, config_file: Path) -> Places:
        base = config_file.absolute().parent
        runtime = Path(config.runtime_dir)
        return cls(
            config_file=config_file.absolute(),
            sandboxes=base / config.sandboxes_dir,
            processes=base / config.processes_dir,
            runtime=runtime,
            state=runtime / config.state_dir,
            logs=Path(config.log_dir),
        )

    @cached_property
    def default_sandbox(self) -> Path:
        """Return the sandbox of roles without a sandbox file. It is enabled if this file exists."""
        return self.config_file.with_name("default-sandbox.yaml")

    @cached_property
    def default_public_key(self) -> Path:
        return self.config_file.with_name("default-sandbox.pub")

    @cached_property
    def volume_disks(self) -> Path:
        """Return the record of mount points that have held volumes.

        It shares a disk with the files that start services.
        """
        return self.processes / ".disks"

    @cached_property
    def used_stores(self) -> Path:
        """Return the directory that records, by sandbox, where database servers keep their data."""
        return self.processes / ".stores"

    @cached_property
    def file_listings(self) -> Path:
        """Return the directory that lists, by sandbox, the files that volumes had before the running update."""
        return self.processes / ".listings"

    @cached_property
    def volume_fences(self) -> Path:
        """Return the directory of fences, which keep containers from volumes that were given to another node."""
        return self.processes / ".fences"

    @property
    def written_copies(self) -> Path:
        """Return the list of stale copies of volumes that were written to."""
        return self.runtime / "written-copies.json"

    @property
    def last_writes(self) -> Path:
        """Return the file that says when stale copies of volumes were last written."""
        return self.runtime / "last-writes.json"

    @cached_property
    def id_ranges(self) -> Path:
        """Return the path that records which sandbox has which range of `id-pool`."""
        return self.runtime / "ids"

    @cached_property
    def layers(self) -> Path:
        """Return the directory of cached overlay layers, which have the owners and modes of delivered images."""
        return self.runtime / "layers"

    @cached_property
    def kept_roots(self) -> Path:
        """Return the directory in which kept writable layers and their overlays are mounted."""
        return self.runtime / "roots"

    @cached_property
    def shipped(self) -> Path:
        """Return the directory of links to the volumes with shipped files that containers use."""
        return self.runtime / "shipped"

    @property
    def shipped_updates(self) -> Path:
        return self.runtime / "shipped-updates"

    @cached_property
    def self_test(self) -> Path:
        """Return the path that exists, and is locked, while a self-test runs."""
        return self.runtime / "self-test"

    @cached_property
    def pid_file(self) -> Path:
        return self.runtime / "master.pid"

    @cached_property
    def status_file(self) -> Path:
        return self.runtime / "status.json"

    @property
    def boot_hold(self) -> Path:
        return self.runtime / "boot-hold.json"

    @property
    def boot_override(self) -> Path:
        """Return the file whose presence lets instances start without a schedule of this boot."""
        return self.runtime / "boot-override"

    @cached_property
    def metrics(self) -> Path:
        return self.runtime / "metrics"

    @cached_property
    def records(self) -> Path:
        return self.runtime / "containers"

    @property
    def job_results(self) -> Path:
        return self.runtime / "job-results"

    @cached_property
    def notify(self) -> Path:
        return self.runtime / "notify"

    @cached_property
    def devices(self) -> Path:
        """Return what all containers see as /dev."""
        return self.runtime / "dev"

    @cached_property
    def filters(self) -> Path:
        return self.runtime / "filters"

    @cached_property
    def database_lock(self) -> Path:
        """Return an empty directory that is locked while a container claims its databases."""
        return self.runtime / "database-lock"

    @cached_property
    def output(self) -> Path:
        """Return the directory of container logs, which has one subdirectory per sandbox."""
        return self.logs / "output"

    @cached_property
    def final_exits(self) -> Path:
        """Return the record of the instances that stay stopped. Unlike `runtime`, it survives a reboot."""
        return self.logs / "final-exits.json"

    def files_of(self, container_id: str) -> Path:
        """Return the directory with a container's `pid`, `life`, `control`, `hosts`, `resolv.conf` and `secrets`."""
        return self.records / container_id

    def state_of(self, container_id: str) -> Path:
        return self.state / container_id

    def sandbox_file(self, sandbox: str) -> Path:
        return self.sandboxes / f"{sandbox}.yaml"

    def effective_sandbox_file(self, sandbox: str) -> Path:
        """Return the sandbox's own file, or the default sandbox if that exists and the own file does not."""
        own = self.sandbox_file(sandbox)
        return own if own.exists() or own.is_symlink() or not self.default_sandbox.exists() else self.default_sandbox

    def processes_file(self, sandbox: str) -> Path:
        return self.processes / f"{sandbox}.yaml"

    def config_log(self, sandbox: str) -> Path:
        """Return the history of a processes file."""
        return self.logs / f"config/{sandbox}.log"
