"""The format and defaults of `verwalter.yaml`, the node's identity, and its key and token files."""

from __future__ import annotations

import os
import random
import re
import socket
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec

from manor.config.dialect import VERWALTER
from manor.config.errors import ManorError
from manor.config.loader import load_file
from manor.config.ports import VERWALTER_PORT, with_port
from manor.config.units import AbsolutePath, Check, Duration, Length, Pattern, Range, Size
from manor.http.trust.keys import CLUSTER_KEY_FILE, ClusterKeys
from manor.http.trust.tokens import TOKENS_FILE, Tokens

PORT: Final = VERWALTER_PORT
MIB: Final = 1024 * 1024
MACHINE_ID_FILE: Final = Path("/etc/machine-id")

Port = Annotated[int, Range(1, 65535)]
ClusterName = Annotated[str, Pattern(r"[A-Za-z0-9_.-]{1,64}", "expected letters, digits, `_`, `.` and `-`, at most 64")]
HostName = Annotated[str, Pattern(r"[A-Za-z0-9][A-Za-z0-9.-]{0,252}", "expected a host name")]
HttpsUrl = Annotated[str, Pattern(r"https://[A-Za-z0-9.-]+(:[0-9]+)?(/\S*)?", "expected an https:// URL")]
DirectoryName = Annotated[str, Pattern(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}", "expected the name of a directory")]


def _positive(value: float) -> str | None:
    return None if value > 0 else f"{value:.15g} seconds; expected more than zero"


Time = Annotated[Duration, Check(_positive)]
TimeRange = Annotated[tuple[Time, ...], Length(2, 2)]


class _Options(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What all mappings of the file have in common."""


class Lithos(_Options, frozen=True, kw_only=True):
    master: AbsolutePath = "/etc/lithos/master.yaml"


class ElectionTimes(_Options, frozen=True, kw_only=True):
    """Election timers in seconds. Ranges are randomized to avoid repeated split votes."""

    heartbeat: Time = 0.5
    start_timeout: TimeRange = (1.5, 2.0)  # silence before the first election, from when the view is fresh
    alone_after: Time = 5.0  # how long a node without peers waits for cantal to find some
    message_timeout: TimeRange = (1.6, 2.2)  # silence of its leader after which a follower stands for election
    election_timeout: TimeRange = (0.5, 1.0)
    election_timeout_max: Time = 8.0  # limit of the backoff that starts with the fourth failed election
    sticky: Time = 1.2  # a follower that heard its leader so lately ignores newer votes
    quorum_window: Time = 1.6  # pongs not older make a leader's quorum fresh
    quorum_lost: Time = 8.0  # a leader without quorum that long steps down
    overslept: Time = 4.0  # a leader whose timer fires that late steps down without pinging
    refresh: Time = 1.0
    hosts_fresh: Time = 5.0  # one slow answer of cantal, asked every second, must not cost the leadership
    unresponsive_after: Time = 30.0
    resign_penalty: Time = 60.0
    resign_penalty_max: Time = 900.0

    def __problems__(self) -> Iterable[tuple[tuple[str, ...], str]]:
        shortest = self.message_timeout[0]
        rules = (
            (2 * self.heartbeat < self.sticky, "`heartbeat` must be less than half of `sticky`"),
            (
                self.sticky < shortest,
                "`sticky` must be below the shortest `message-timeout`; a follower would never vote",
            ),
            (3 * self.heartbeat < self.quorum_window, "`quorum-window` must hold three heartbeats"),
            (self.quorum_window < self.quorum_lost, "`quorum-window` must be below `quorum-lost`"),
            (self.heartbeat < self.overslept, "`overslept` must be above `heartbeat`"),
            *((low <= high, f"`{name}` must rise") for name, (low, high) in self._ranges()),
        )
        yield from (((), text) for holds, text in rules if not holds)

    def _ranges(self) -> Iterable[tuple[str, tuple[float, float]]]:
        for name in ("start_timeout", "message_timeout", "election_timeout"):
            low, high = getattr(self, name)
            yield name.replace("_", "-"), (low, high)

    def draw_election_timeout(self, rng: random.Random, in_a_row: int) -> float:
        """Return a random timeout. From the fourth election in a row it doubles, up to the limit."""
        timeout_s = rng.uniform(*self.election_timeout)
        doublings = min(max(0, in_a_row - 3), 16)
        return float(min(timeout_s * 2**doublings, max(self.election_timeout_max, timeout_s)))


class Scheduler(_Options, frozen=True, kw_only=True):
    active: DirectoryName | None = None
    shadow: tuple[DirectoryName, ...] = ()
    round_interval: Annotated[Duration, Range(1, 300)] = 1.0  # half of cantal's sampling interval
    timeout: Time = 5.0
    memory: Size = 512 * MIB
    max_schedule: Size = 32 * MIB
    fail_limit: Time = 300.0


class Render(_Options, frozen=True, kw_only=True):
    timeout: Time = 180.0
    command_timeout: Time = 120.0
    retry: Time = 5.0
    retry_max: Time = 300.0
    parallel: Annotated[int, Range(1, 100)] = 4


class Jobs(_Options, frozen=True, kw_only=True):
    max_parallel: Annotated[int, Range(1, 1000)] = 4


class History(_Options, frozen=True, kw_only=True):
    keep: Annotated[int, Range(0, 1_000_000)] = 2000  # rounds
    max_size: Size = 1024 * MIB


class Logs(_Options, frozen=True, kw_only=True):
    keep: Time = 30 * 86_400.0
    keep_audit: Time = 400 * 86_400.0


class Delivery(_Options, frozen=True, kw_only=True):
    # It has no effect. A verwalter.yaml that sets it must still load.
    port: Port = 8378
    keep_recent: Time = 7200.0
    clean: bool = True
    clean_above: Annotated[int, Range(1, 100)] = 85  # percent of a disk's space or inodes


class Ingress(_Options, frozen=True, kw_only=True):
    label: str | None = None  # serve only on nodes that have it
    plan_dir: str = "../manor-ingress"  # relative to the storage directory
    runtime_dir: str = "/run/manor-ingress"
    log_dir: str = "/var/log/manor-ingress"

    def plan_path(self, storage_dir: Path) -> Path:
        return Path(os.path.normpath(storage_dir / self.plan_dir))


class Tls(_Options, frozen=True, kw_only=True):
    cert: AbsolutePath | None = None
    key: AbsolutePath | None = None
    ca: AbsolutePath | None = None
    require: bool = True

    def __problems__(self) -> Iterable[tuple[tuple[str, ...], str]]:
        if (self.cert is None) != (self.key is None):
            yield (), "`cert` and `key` belong together; write both or none"


class Acme(_Options, frozen=True, kw_only=True):
    """Where the ingress gets its certificates."""

    directory: HttpsUrl | None = "https://acme-v02.api.letsencrypt.org/directory"
    email: str | None = None
    ca: AbsolutePath | None = None
    timeout: Time = 30.0
    challenge: Literal["http", "dns"] = "http"
    dns_hook: tuple[str, ...] = ()
    eab_key_id: str | None = None
    eab_key_file: AbsolutePath | None = None

    def __problems__(self) -> Iterable[tuple[tuple[str, ...], str]]:
        if self.challenge == "dns" and not self.dns_hook:
            yield ("challenge",), "`challenge: dns` needs a `dns-hook`"
        if (self.eab_key_id is None) != (self.eab_key_file is None):
            yield (), "`eab-key-id` and `eab-key-file` belong together; write both or none"


class Settings(_Options, frozen=True, kw_only=True):
    """The content of `verwalter.yaml`."""

    host: str = "127.0.0.1"
    port: Port = PORT
    name: HostName | None = None
    hostname: HostName | None = None
    cluster: ClusterName = "default"
    use_sudo: bool = False
    allow_minority_cluster: bool = False
    candidate: bool = True
    roles_from_releases: bool = False
    node_suspect: Time = 3.0
    node_dead: Time = 15.0
    forget_after: Time | None = None
    allowed_hosts: tuple[str, ...] = ()
    lithos: Lithos = Lithos()
    scheduler: Scheduler = Scheduler()
    election: ElectionTimes = ElectionTimes()
    render: Render = Render()
    jobs: Jobs = Jobs()
    history: History = History()
    logs: Logs = Logs()
    delivery: Delivery = Delivery()
    tls: Tls = Tls()
    ingress: Ingress = Ingress()
    acme: Acme = Acme()

    def __problems__(self) -> Iterable[tuple[tuple[str, ...], str]]:
        if self.node_suspect > self.node_dead:
            yield ("node_suspect",), "`node-suspect` is longer than `node-dead`; a node is suspected before it is dead"


def read_settings(path: Path, *, must_exist: bool) -> Settings:
    """Read the settings file. Unless it `must_exist`, a missing one gives the defaults.

    Raises:
        ConfigError: each problem with file, line and column.
    """
    if not must_exist and not path.exists():
        return Settings()
    return load_file(path, Settings, VERWALTER).value


class BadMachineId(ManorError):
    """The machine id is unreadable, or is not 32 hexadecimal digits."""

    exit_status = 3


@dataclass(frozen=True, slots=True)
class Identity:
    """This node's id, names and listening address."""

    id: str
    hostname: str  # key of this node in `schedule.nodes`
    name: str
    cluster: str
    host: str  # listening address
    port: int

    @property
    def address(self) -> str:
        return with_port(self.host, self.port)


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """Everything the daemon needs to know before it starts."""

    identity: Identity
    settings: Settings
    settings_file: Path
    settings_must_exist: bool
    config_dir: Path
    storage_dir: Path
    log_dir: Path
    cantal_url: str
    bind_localhost: bool = False
    dry_run: bool = False
    insecure: bool = False
    key_file: Path = CLUSTER_KEY_FILE
    tokens_file: Path = TOKENS_FILE


class StartupError(ManorError):
    """The daemon cannot start, for example because it cannot listen on its address."""

    exit_status = 3


@dataclass(frozen=True, slots=True)
class Secrets:
    """The cluster keys and the API tokens."""

    cluster_keys: ClusterKeys | None
    tokens: Tokens | None


def read_secrets(options: Options) -> Secrets:
    """Read the cluster key and the tokens, where their files exist. Raises KeyFileError, TokensFileError."""
    keys = ClusterKeys.read(options.key_file) if _may_exist(options.key_file) else None
    tokens = Tokens.read(options.tokens_file) if _may_exist(options.tokens_file) else None
    return Secrets(keys, tokens)


def _may_exist(path: Path) -> bool:
    """Return False only if the path certainly does not exist.

    An unreadable path or a dangling symlink counts as present, so that authentication fails closed.
    """
    try:
        path.lstat()
    except OSError as error:
        return not isinstance(error, FileNotFoundError)
    return True


def machine_id(text: str | None, file: Path = MACHINE_ID_FILE) -> str:
    """Return the id given by a flag, else the machine's own. Raises BadMachineId."""
    where = "--override-machine-id"
    if text is None:
        where = f"{file}:1:1"
        try:
            text = file.read_text(errors="replace").strip()
        except OSError as error:
            raise BadMachineId(f"{where}: {error.strerror}; `systemd-machine-id-setup` makes one") from error
    found = text.strip().lower()
    if re.fullmatch(r"[0-9a-f]{32}", found) is None:
        raise BadMachineId(f"{where}: `{text[:40]}` is not a machine id; expected 32 hexadecimal digits")
    return found


def full_name(hostname: str) -> str:
    """Return the qualified name if it resolves, else the host name."""
    name = socket.getfqdn(hostname)
    return name if "." in name and name != "localhost.localdomain" else hostname
