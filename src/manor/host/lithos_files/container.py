"""The container config: an untrusted file inside the image that describes how one process runs."""

import json
import re
from collections.abc import Iterable, Iterator
from typing import Annotated, ClassVar, Final, Literal

import msgspec

from manor.config.units import AbsolutePath, Check, Duration, Mode, Pattern, Range, Size
from manor.host.container.plan import CAPABILITIES
from manor.host.kernel.sysctls import sysctl_problem
from manor.host.lithos_files.field_types import (
    NO_LIMIT,
    HostAddress,
    Id,
    IpAddress,
    OptionPath,
    PlainAbsolute,
    Span,
    Timeout,
    normal,
    span_up_to,
)
from manor.host.lithos_files.sandbox import OWN_IDS_COUNT
from manor.model.file_attributes import Attributes
from manor.model.names import PLAIN_NAME


def _nul_problem(text: str) -> str | None:
    return "a NUL byte cannot be handed to a process; take it out" if "\0" in text else None


Text = Annotated[str, Check(_nul_problem)]

# --- variables --------------------------------------------------------------------------------------------------------


class TcpPortVariable(msgspec.Struct, frozen=True, kw_only=True, tag="TcpPort"):
    """A decimal port number; with `activation: systemd` also a listening socket handed over."""

    activation: Literal["none", "systemd"] = "none"


class ChoiceVariable(msgspec.Struct, frozen=True, kw_only=True, tag="Choice"):
    content: ClassVar[str] = "choices"
    choices: tuple[Text, ...]


class NameVariable(msgspec.Struct, frozen=True, kw_only=True, tag="Name"):
    """A variable of letters, digits, `-` and `_`."""


class DottedNameVariable(msgspec.Struct, frozen=True, kw_only=True, tag="DottedName"):
    """A variable of labels joined by single dots."""


VariableType = TcpPortVariable | ChoiceVariable | NameVariable | DottedNameVariable

# --- volumes ----------------------------------------------------------------------------------------------------------

Secret = str | tuple[str, ...]
"""Armored age text, or several of which the first that can be decrypted counts."""

VolumeMode = Annotated[Mode, Range(0, 0o1777)]


class Readonly(msgspec.Struct, frozen=True, kw_only=True, tag="Readonly"):
    """`!Readonly /virtual/path`: a path of the host, read-only."""

    content: ClassVar[str] = "path"
    path: PlainAbsolute


class Persistent(msgspec.Struct, frozen=True, kw_only=True, tag="Persistent"):
    """`!Persistent {path: /db, mkdir: true}`: a directory of the host, writable."""

    path: PlainAbsolute = "/"
    mkdir: bool = False
    mode: VolumeMode = 0o777
    user: Id = 0
    group: Id = 0


class Tmpfs(msgspec.Struct, frozen=True, kw_only=True, tag="Tmpfs"):
    """`!Tmpfs {size: 100Mi}`: new and empty for each container.

    Attributes:
        user, group: its owner, with `own-ids`; null is the process's own.
    """

    size: Annotated[Size, Range(1, NO_LIMIT)] = 100 * 2**20
    mode: VolumeMode = 0o777
    user: Annotated[int, Range(0, OWN_IDS_COUNT - 1)] | None = 0
    group: Annotated[int, Range(0, OWN_IDS_COUNT - 1)] | None = 0


class Statedir(msgspec.Struct, frozen=True, kw_only=True, tag="Statedir"):
    """`!Statedir`: the state dir of the container, or a directory below it."""

    path: PlainAbsolute = "/"
    mode: VolumeMode = 0o777
    user: Id = 0
    group: Id = 0


class Secrets(msgspec.Struct, frozen=True, kw_only=True, tag="Secrets"):
    """`!Secrets {tls.key: TEXT}`: files with the decrypted texts."""

    content: ClassVar[str] = "files"
    files: dict[Annotated[str, Pattern(r"(?!\.{1,2}$)[^/\0]{1,255}", "write a file name without `/`")], Secret]


class SecretFile(msgspec.Struct, frozen=True, kw_only=True, tag="SecretFile"):
    """`!SecretFile {content: TEXT}`: one decrypted, read-only file. By default it belongs to the process's user."""

    text: Secret = msgspec.field(name="content")
    mode: Annotated[Mode, Range(0, 0o777)] = 0o400
    user: Id | None = None
    group: Id | None = None


class ImagePath(msgspec.Struct, frozen=True, kw_only=True, tag="ImagePath"):
    """`!ImagePath /config/site.conf`: a file or directory of the image, mounted read-only at another path."""

    content: ClassVar[str] = "path"
    path: PlainAbsolute


class RootDir(msgspec.Struct, frozen=True, kw_only=True, tag="RootDir"):
    """`!RootDir {}`: the image's own directory at the mount point, in the writable layer, even below another volume."""


def _subpath_problem(path: str) -> str | None:
    is_plain = "\0" not in path and {"", ".", ".."}.isdisjoint(path.split("/"))
    return None if is_plain else f"`{path[:80]}` is not a path inside the volume; write one such as `a/b`"


_VolumeName = Annotated[str, Pattern(PLAIN_NAME.pattern, "write up to 64 letters, digits and `_.-`")]


def _attributes_problem(text: str) -> str | None:
    try:
        mode = Attributes.parse(text.encode()).mode
    except ValueError as error:
        return f"{error}, as in `775 33:33`"
    return "a mode cannot have set-id or sticky bits; write up to 777" if mode > 0o777 else None


class DataVolume(msgspec.Struct, frozen=True, kw_only=True, tag="Volume"):
    """`!Volume {name: data}`: a directory in the sandbox's `volumes-dir`. Without a name it belongs to one instance.

    Attributes:
        subpath: mount only this part of it. A missing one is created as a directory.
        owned: while it is new or has no files, it belongs to the process's user instead of root.
        attributes: its mode and owner while it is empty, such as `775 33:33`.
        adopts: a new volume takes over the anonymous one that the daemon had at this mount point.
        replica_names: the volumes that the second and later instances get instead. Further instances start over.
        ship: a directory of the image whose files are kept up to date in it; see `instance/shipped_volumes.py`.
    """

    name: _VolumeName | None = None
    read_only: bool = False
    seed: bool = True
    subpath: Annotated[str, Check(_subpath_problem)] | None = None
    owned: bool = False
    attributes: Annotated[str, Check(_attributes_problem)] | None = None
    adopts: bool = False
    replica_names: tuple[_VolumeName, ...] = ()
    ship: PlainAbsolute | None = None

    @property
    def names(self) -> tuple[str, ...]:
        """Its volumes, by the index of the instance."""
        return () if self.name is None else (self.name, *self.replica_names)

    def __problems__(self) -> Iterable[tuple[OptionPath, str]]:
        for option in ("adopts", "replica_names", "ship"):
            if getattr(self, option) and self.name is None:
                yield (option,), f"`{option.replace('_', '-')}` needs a named volume; add `name`"


Volume = Readonly | Persistent | Tmpfs | Statedir | Secrets | SecretFile | ImagePath | RootDir | DataVolume

RESERVED_PLACES: Final = ("/proc", "/sys", "/dev")


def reserved_mount_point(path: str) -> str | None:
    """Return /proc, /sys or /dev if a normalised path is in it."""
    return next((place for place in RESERVED_PLACES if path == place or path.startswith(f"{place}/")), None)


def _mount_point_problem(path: str) -> str | None:
    if "\0" in path:
        return _nul_problem(path)
    if not path.startswith("/"):
        return f"mount point `{path}` is relative; write an absolute path"
    if ".." in path.split("/"):
        return f"mount point `{path}` has `..`; write the path itself"
    place = normal(path)
    if place == "/" or (reserved_mount_point(place) and place != "/dev/shm"):
        return f"mount point `{path}` is reserved; mount at another place"
    return None


# --- probes -----------------------------------------------------------------------------------------------------------

PROBE_KINDS: Final = ("tcp", "http", "exec", "notify", "file")

PortText = Annotated[str, Pattern(r"\d{1,5}|@\{[^}]*\}", "write a port 1..65535 or `@{variable}`")]
ProbeSeconds = Annotated[Duration, Range(0.01, 86400)]
_ENDLESS_START_PERIOD_S: Final = 86400.0


class HttpProbe(msgspec.Struct, frozen=True, kw_only=True):
    """Succeeds when a response with one of the status codes arrives. No redirect is followed."""

    port: PortText
    path: Annotated[str, Pattern(r"/\S*", "write a path that starts with `/`, without blanks")] = "/"
    status: tuple[Annotated[Span, span_up_to(599)], ...] = (Span(200, 399),)
    host: Annotated[str, Pattern(r"[^\s/]+", "write a host name for the Host header")] | None = None


class Probe(msgspec.Struct, frozen=True, kw_only=True):
    """A readiness or liveness check: exactly one probe type, and its timing."""

    tcp: PortText | None = None
    other_ports: tuple[Annotated[int, Range(1, 65535)], ...] = ()  # that may stand in for `tcp`
    http: HttpProbe | None = None
    exec: tuple[str, ...] | None = None
    with_secrets: bool = False
    notify: Literal["systemd"] | None = None
    file: PlainAbsolute | None = None
    timeout: ProbeSeconds = 1.0
    interval: ProbeSeconds | None = None
    failures: Annotated[int, Range(1, 1_000_000)] = 3
    deadline: ProbeSeconds = 60.0
    on_deadline: Literal["restart", "wait", "ready"] = "restart"
    timing: Literal["eager", "docker"] = "eager"  # docker: an interval passes before each run, even the first
    start_period: Annotated[Duration, Range(0, 86400)] = 0.0  # in which `start-interval` applies; see `slow_start_s`
    start_interval: ProbeSeconds = 5.0

    def __problems__(self) -> Iterable[tuple[OptionPath, str]]:
        given = [kind for kind in PROBE_KINDS if getattr(self, kind) is not None]
        if len(given) != 1:
            found = " and ".join(f"`{kind}`" for kind in given) or "none"
            yield (), f"a probe has exactly one of {', '.join(PROBE_KINDS)}; found {found}"
        if self.exec is not None and (not self.exec or not self.exec[0].startswith("/")):
            yield ("exec",), "the command is a list whose first item is an absolute path"
        if self.port is not None and self.port.isdecimal() and not 1 <= int(self.port) <= 65535:
            yield self.port_path, f"port {self.port} does not exist; ports are 1..65535"

    @property
    def port(self) -> str | None:
        """The port of a tcp or http probe, as written."""
        return self.http.port if self.http is not None else self.tcp

    @property
    def slow_start_s(self) -> float:
        """How long the service is said to need for its start.

        The longest `start-period` says nothing about that: it only applies `start-interval` until the first success.
        """
        return 0.0 if self.start_period >= _ENDLESS_START_PERIOD_S else self.start_period

    @property
    def port_path(self) -> OptionPath:
        return ("http", "port") if self.http is not None else ("tcp",)

    def describe(self) -> str:
        """Return the probe's name in error messages."""
        if self.exec is not None:
            words = self.exec[2:] if tuple(self.exec[:2]) == ("/bin/sh", "-c") else self.exec
            return f"health check {json.dumps(' '.join(words))}"
        if self.http is not None:
            return f"request for {self.http.path} on port {self.http.port}"
        if self.tcp is not None:
            return f"connection to port {self.tcp}"
        return "wait for READY=1" if self.file is None else f"check of the file {self.file}"


# --- the file ---------------------------------------------------------------------------------------------------------

SYSTEMD_VARIABLES: Final = ("LISTEN_FDS", "LISTEN_FDNAMES", "LISTEN_PID")


class TcpPort(msgspec.Struct, frozen=True, kw_only=True):
    """One item of `tcp-ports`: a listening socket the process finds at descriptor `fd`."""

    fd: Annotated[int, Range(0, NO_LIMIT)]
    host: IpAddress = "0.0.0.0"
    listen_backlog: Annotated[int, Range(0, 2**31 - 1)] = 128
    reuse_port: bool = False
    set_non_block: bool = False

    def __problems__(self) -> Iterable[tuple[OptionPath, str]]:
        if self.fd in (1, 2):
            yield ("fd",), f"fd {self.fd} is standard output or error; use 0 or a number from 3 up"


def _variable_problem(name: str) -> str | None:
    if not name or "=" in name or "\0" in name:
        return f"`{name}` cannot name an environment variable; leave out `=` and NUL"
    return None


def _exposed_port_problem(text: str) -> str | None:
    found = re.fullmatch(r"([0-9]{1,5})(/tcp|/udp)?", text)
    return None if found and 1 <= int(found[1]) <= 65535 else f"`{text[:80]}` is not a port; write `5432` or `53/udp`"


def capability_names(names: Iterable[str]) -> set[str]:
    """Normalise names to upper case without `CAP_`, and expand `ALL`."""
    found = {name.upper().removeprefix("CAP_") for name in names}
    return set(CAPABILITIES) if "ALL" in found else found


def _capability_problem(name: str) -> str | None:
    known = capability_names([name]) <= set(CAPABILITIES)
    return None if known else f"unknown capability `{name[:80]}`; write ALL or a name from capabilities(7)"


Capability = Annotated[str, Check(_capability_problem)]
HostName = Annotated[str, Pattern(r"[A-Za-z0-9_.-]{1,253}", "write a name of letters, digits and `_.-`")]
OwnHostName = Annotated[
    str, Pattern(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}", "write a host name of up to 64 letters, digits and `_.-`")
]
SysctlValue = Annotated[str, Pattern(r"[\t -~]{1,256}", "write a value of up to 256 characters on one line")]

# In the order of asm-generic/resource.h, which is their number.
UlimitName = Literal[
    "cpu", "fsize", "data", "stack", "core", "rss", "nproc", "nofile", "memlock", "as", "locks", "sigpending",
    "msgqueue", "nice", "rtprio", "rttime",
]  # fmt: skip
UlimitValue = Annotated[int, Range(-1, NO_LIMIT)]  # -1: unlimited


class Ulimit(msgspec.Struct, frozen=True, kw_only=True):
    soft: UlimitValue
    hard: UlimitValue

    def __problems__(self) -> Iterable[tuple[OptionPath, str]]:
        if self.hard != -1 and not 0 <= self.soft <= self.hard:
            yield ("soft",), f"the soft limit is above the hard one; write at most {self.hard}"


PRE_STOP_TIMEOUT_S: Final = 60.0
HOOKS_BYTES_MAX: Final = 2**17  # they are copied into each record, whose size is limited
SUPPLEMENTARY_GROUPS_MAX: Final = 62  # manor-init takes 64 ids, including the user and primary group

EnvironmentName = Annotated[str, Check(_variable_problem)]
SecretEnviron = dict[EnvironmentName, Secret]


class Hook(msgspec.Struct, frozen=True, kw_only=True):
    """A program that runs in the container, by default with the main process's user, directory and environment."""

    exec: tuple[Text, ...]
    user: Text = ""  # USER[:GROUP], names or numbers in the container
    workdir: AbsolutePath | None = None
    environ: tuple[Annotated[str, Pattern(r"[^=\0]+=[^\0]*|<secret:[^\0]+>", "write `NAME=VALUE`")], ...] = ()

    def __problems__(self) -> Iterable[tuple[OptionPath, str]]:
        if not self.exec:
            yield ("exec",), "the command is empty; name a program"


class ContainerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """A file such as /config/web.yaml in an image."""

    extends: Text | None = None
    kind: Literal["Daemon", "Command", "CommandOrDaemon"] = "Daemon"
    variables: dict[str, VariableType] = {}
    executable: AbsolutePath
    arguments: tuple[Text, ...] = ()
    environ: dict[EnvironmentName, Text] = {}
    secret_environ: SecretEnviron = {}
    secret_environ_file: str | None = None
    secret_arguments: dict[str, Secret] = {}
    workdir: AbsolutePath = "/"
    user_id: Id | None = None
    group_id: Id | None = None
    supplementary_groups: tuple[Id, ...] = ()
    writable_root: bool = False
    writable_root_size: Annotated[Size, Range(2**20, NO_LIMIT)] | None = None
    writable_root_on_disk: bool = False
    hidden_files: tuple[PlainAbsolute, ...] = ()
    pid_1: bool = False
    init: bool = False
    hostname: OwnHostName | None = None
    unique_hostname: bool = False
    stateful_hostname: OwnHostName | None = None
    sysctls: dict[Annotated[str, Check(sysctl_problem)], SysctlValue] = {}
    volumes: dict[Annotated[str, Check(_mount_point_problem)], Volume] = {}
    tcp_ports: dict[str, TcpPort] = {}
    expose: tuple[Annotated[str, Check(_exposed_port_problem)], ...] = ()
    memory_limit: Annotated[int, Range(1, NO_LIMIT)] | None = None
    memory_high: Annotated[int, Range(1, NO_LIMIT)] | None = None
    cpu_shares: Annotated[int, Range(2, 262_144)] = 1024
    cpu_quota: Annotated[float, Range(0.01, 1_000_000)] | None = None
    io_weight: Annotated[int, Range(1, 10_000)] | None = None
    fileno_limit: Annotated[int, Range(1, NO_LIMIT)] = 1024
    pids_limit: Annotated[int, Range(1, NO_LIMIT)] | None = None
    ulimits: dict[UlimitName, UlimitValue | Ulimit] = {}
    drop_capabilities: tuple[Capability, ...] = ()
    add_capabilities: tuple[Capability, ...] = ()
    set_id: bool = False
    networks: tuple[HostName, ...] = ()
    internal: bool = False
    shared_network: HostName | None = None
    host_network: bool = False
    extra_hosts: dict[HostName, HostAddress | tuple[HostAddress, ...]] = {}
    dns: tuple[IpAddress, ...] = ()
    dns_search: tuple[HostName, ...] = ()
    depends_on: tuple[HostName, ...] = ()
    restart: Literal["always", "auto", "on-failure", "no"] = "always"
    restart_limit: Annotated[int, Range(0, NO_LIMIT)] | None = None
    restart_timeout: Timeout = 1.0
    kill_timeout: Timeout = 5.0
    stop_signal: Literal["TERM", "INT", "QUIT", "HUP", "USR1", "USR2", "WINCH", "ABRT", "ALRM", "KILL", "PWR"] = "TERM"
    kill_if_unhandled: bool = False
    pre_stop_delay: Timeout = 0.0
    post_start: tuple[Hook, ...] = ()
    pre_stop: tuple[Hook, ...] = ()
    pre_stop_timeout: Timeout = PRE_STOP_TIMEOUT_S
    readiness: Probe | None = None
    health: Probe | None = None
    normal_exit_codes: tuple[Annotated[int, Range(0, 255)], ...] = ()
    restart_process_only: bool = False
    interactive: bool = False
    discard_output: bool = False

    def __problems__(self) -> Iterable[tuple[OptionPath, str]]:
        if self.secret_environ and self.secret_environ_file is not None:
            yield ("secret_environ_file",), "`secret-environ` is given too; write the secrets in one place"
        for name in self.variables:
            if ":" in name:
                yield ("variables", name), f"variable `{name}` has a colon, which is reserved for built-in variables"
        if len(self.supplementary_groups) > SUPPLEMENTARY_GROUPS_MAX:
            yield ("supplementary_groups",), f"too many groups; list at most {SUPPLEMENTARY_GROUPS_MAX}"
        if self.pid_1 and self.restart_process_only:
            yield ("pid_1",), "PID 1 cannot be restarted in the same container; remove `restart-process-only`"
        if self.restart != "always" and self.restart_process_only:
            yield ("restart",), "`restart-process-only` restarts always; remove one of the two"
        if self.post_start and (self.restart_process_only or self.wants_notify_socket):
            yield ("post_start",), "`post-start` cannot be used with `restart-process-only` or `notify`; remove one"
        for option, hooks in (("post_start", self.post_start), ("pre_stop", self.pre_stop)):
            if len(msgspec.json.encode(hooks)) > HOOKS_BYTES_MAX:
                yield (option,), f"the hooks exceed {HOOKS_BYTES_MAX >> 10} KiB; move them into a script"
        if self.init and not self.pid_1:
            yield ("init",), "without `pid-1` the process already has an init; remove `init`, or add `pid-1: true`"
        if self.internal and not self.networks:
            yield ("internal",), "an `internal` container reaches only its networks; list them in `networks`"
        if self.shared_network and not self.networks:
            yield ("shared_network",), "`shared-network` needs `networks`; give all its containers the same list"
        if self.host_network and self.networks:
            yield ("host_network",), "`host-network` and `networks` exclude each other; remove one of the two"
        seen: set[str] = set()
        for path in self.volumes:
            if normal(path) in seen:
                yield ("volumes", path), f"mount point `{path}` is given twice"
            seen.add(normal(path))

    @property
    def named_volumes(self) -> tuple[str, ...]:
        """The names of its `!Volume`s without `ship`, sorted."""
        return self._volume_names(shipped=False)

    @property
    def shipped_volumes(self) -> tuple[str, ...]:
        """The names of its `!Volume`s with `ship`, sorted."""
        return self._volume_names(shipped=True)

    def _volume_names(self, *, shipped: bool) -> tuple[str, ...]:
        volumes = (volume for volume in self.volumes.values() if isinstance(volume, DataVolume))
        return tuple(sorted({name for volume in volumes for name in volume.names if bool(volume.ship) == shipped}))

    @property
    def exposed_ports(self) -> tuple[tuple[int, str], ...]:
        """`expose` as (port, "tcp" or "udp"), sorted."""
        parts = (text.partition("/") for text in self.expose)
        return tuple(sorted({(int(port), protocol or "tcp") for port, _, protocol in parts}))

    @property
    def socket_activated(self) -> tuple[str, ...]:
        """The variables whose ports are handed over by systemd's convention, in order of their descriptors."""
        names = (n for n, kind in self.variables.items() if getattr(kind, "activation", "none") == "systemd")
        return tuple(sorted(names))

    @property
    def probes(self) -> Iterator[tuple[str, Probe]]:
        """The configured probes, as (option name, probe)."""
        for option, probe in (("readiness", self.readiness), ("health", self.health)):
            if probe is not None:
                yield option, probe

    @property
    def wants_notify_socket(self) -> bool:
        return any(probe.notify is not None for _, probe in self.probes)


PID_VARIABLE: Final = re.compile(r"@\{\s*lithos:pid\s*\}")
