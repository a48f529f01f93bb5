"""This node's backup configuration, volumes, locks and status."""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import socket
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import asdict, replace

from manor.config.errors import ManorError
from manor.data.backup.model import Target
from manor.data.backup.restic import Restic
from manor.host.backup_settings import (
    CONFIG_FILE,
    NOT_ENABLED,
    STORED_DIRECTORY,
    UPLOADS_DIRECTORY,
    BackupConfig,
    Repository,
    host_of,
)
from manor.host.kernel.files import locked_directory, write_whole
from manor.host.kernel.locks import named_lock
from manor.host.kernel.mounts import read_mounts
from manor.host.volumes.disk.volume import Volume
from manor.host.volumes.presence import OWN_VOLUMES_FILE, read_own_volumes
from manor.http.trust.node_name import node_name
from manor.lithos.process_config import DEFAULT_MASTER_CONFIG
from manor.model.backup_status import BackupFailure, NodeBackups, RepositoryInUse, VolumeBackupStatus
from manor.model.names import is_volume_key
from manor.model.role_state import Setup
from manor.model.schedule_parts import Schedule
from manor.model.volumes.node_copies import node_of_copy, shared_name
from manor.model.volumes.pin import VolumePin
from manor.model.wal_copies import DIRECTORY as WAL_COPIES_DIRECTORY
from manor.verwalter.backup_files import STATUS_FILE, read_backup_status
from manor.verwalter.volume_files import find_current_local_volume, find_volume

_STORAGE: Final = Path("/var/lib/verwalter")
_LOOKUP_EVERY_S: Final = 600
_NETWORK_FILE_SYSTEMS: Final = ("nfs", "cifs", "smb", "ceph", "fuse.", "9p", "virtiofs", "glusterfs", "lustre", "afs")


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def _name_in_cluster() -> str:
    """Return this node's name. verwalter keeps its name when the machine gets another one."""
    return read_own_volumes(_STORAGE / OWN_VOLUMES_FILE).node or node_name()


@dataclass(frozen=True, slots=True, kw_only=True)
class Node:
    """Volumes are named `SANDBOX/NAME`. Methods raise ManorError and OSError."""

    name: str = field(default_factory=_name_in_cluster)
    config_file: Path = Path(CONFIG_FILE)
    status_file: Path = STATUS_FILE
    schedule_file: Path = _STORAGE / "schedule.json"
    directory: Path = Path("/var/lib/manor/backup")
    stored: Path = Path(STORED_DIRECTORY)
    uploads: Path = Path(UPLOADS_DIRECTORY)
    wal_copies: Path = _STORAGE / WAL_COPIES_DIRECTORY
    master: Path = DEFAULT_MASTER_CONFIG
    # `Target` explains this field. Only the worker of an operation sets it.
    next_daemons: Mapping[str, Setup] | None = None

    def config(self) -> BackupConfig:
        try:
            return msgspec.json.decode(self.config_file.read_bytes(), type=BackupConfig)
        except FileNotFoundError:
            raise ManorError(NOT_ENABLED) from None
        except msgspec.MsgspecError as error:
            raise ManorError(f"{self.config_file}:1:1: {error}; run `manor backup enable` again") from error

    def enabled_at(self) -> int:
        """Return when `manor backup enable` last changed this node's settings."""
        return int(self.config_file.stat().st_mtime * 1000)

    def has_continuous_backups(self) -> bool:
        return self.config_file.exists() and bool(self.config().window_s)

    def restic(self, repository: Repository | None = None) -> Restic:
        return Restic(repository or self.config().repository, self._private())

    def has_local_repository(self, repository: Repository | None = None) -> bool:
        """Return whether the repository is on a disk or at an address of this node, and so may be lost with it."""
        location = (repository or self.config().repository).location
        if not location.startswith("/"):
            return _is_own_host(host_of(location), time.monotonic() // _LOOKUP_EVERY_S)
        above = [mount for mount in read_mounts() if Path(location).resolve().is_relative_to(mount.target)]
        mount = max(reversed(above), key=lambda mount: len(mount.target), default=None)
        return mount is None or not mount.fstype.startswith(_NETWORK_FILE_SYSTEMS)

    def schedule(self) -> Schedule:
        try:
            return Schedule(msgspec.json.decode(self.schedule_file.read_bytes())["data"])
        except (FileNotFoundError, KeyError, msgspec.MsgspecError):
            return Schedule()

    def pin(self, key: str) -> VolumePin | None:
        return self.schedule().all_pins.get(key)

    def volume(self, key: str) -> Volume:
        return find_volume(self.master, key)

    def target(self, key: str) -> Target:
        return self._target_at(key, self.volume(key).path)

    def local_target(self, key: str) -> Target:
        """Return the directory on this node's disk, also of a replicated volume. Raises OutdatedCopy."""
        return self._target_at(key, find_current_local_volume(self.master, key).path)

    def _target_at(self, key: str, path: Path) -> Target:
        sandbox, _, name = shared_name(key).partition("/")
        return Target(
            sandbox, name, path, self.schedule(), self.master, node_of_copy(key), next_daemons=self.next_daemons
        )

    def directory_of(self, key: str) -> Path:
        """Return a volume's private directory."""
        if not is_volume_key(key):
            raise ManorError(f"invalid volume name `{key}`")
        directory = self._private() / "volumes" / key
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    @contextlib.contextmanager
    def locked(self, key: str, *, wait: bool = True, purpose: str = "the backup") -> Iterator[Path]:
        """Exclude other backups of a volume, and yield its private directory. Raises BlockingIOError unless `wait`."""
        directory = self.directory_of(key)
        with named_lock(directory, f"{purpose} of {key}", wait=wait):
            yield directory

    def status(self, key: str) -> VolumeBackupStatus:
        return read_backup_status(self.status_file).volumes.get(key) or self.update_status(key)

    def statuses(self) -> dict[str, VolumeBackupStatus]:
        return read_backup_status(self.status_file).volumes

    def update_status(self, key: str, **fields: object) -> VolumeBackupStatus:
        with locked_directory(self._private()):
            backups = read_backup_status(self.status_file)
            before = backups.volumes.get(key) or VolumeBackupStatus(since=now_ms())
            status = replace(before, **fields)
            if status.continuity is None and before.continuity is not None and status.volume_id == before.volume_id:
                status = replace(status, last_continuity=before.continuity)
            self._write_status(replace(backups, volumes=backups.volumes | {key: status}))
        return status

    def follow_pin(self, key: str, pin: VolumePin | None) -> None:
        """Forget the results of a deleted volume, once there is a new one of its name."""
        if pin is not None and pin.id not in ("", self.status(key).volume_id):
            self.update_status(key, **asdict(VolumeBackupStatus(since=now_ms(), volume_id=pin.id)))

    def follow_repository(self) -> RepositoryInUse:
        """Stop reporting backups and drills once another repository has replaced theirs."""
        with locked_directory(self._private()):
            config, backups = self.config(), read_backup_status(self.status_file)
            current = RepositoryInUse(
                location=config.repository.location,
                id=config.repository_id,
                is_local=self.has_local_repository(),
                is_window_unset=config.window_s is None,
            )
            known = backups.repository or current
            is_same = known.id == current.id if known.id and current.id else known.location == current.location
            if config.is_recreated and not (backups.repository and backups.repository.id):
                has_backups = any(status.last_good is not None for status in backups.volumes.values())
                is_same = is_same and not has_backups
            current = replace(current, since=known.since if is_same else now_ms())
            volumes = backups.volumes
            # `verified` stays, so that retention spares that snapshot if the old repository is enabled again.
            if not is_same:
                volumes = {key: replace(status, last_good=None, drill=None) for key, status in volumes.items()}
            if current != backups.repository:
                self._write_status(replace(backups, volumes=volumes, repository=current))
        return current

    def publish_due_times(self, due: dict[str, int | None], expected_since: int = 0) -> None:
        with locked_directory(self._private()):
            backups = read_backup_status(self.status_file)
            current = replace(backups, due=due, expected_since=expected_since, is_enabled=self.config_file.exists())
            if current != backups:
                self._write_status(current)

    def publish_env_failure(self, failure: BackupFailure | None) -> None:
        with locked_directory(self._private()):
            self._write_status(replace(read_backup_status(self.status_file), env_failure=failure))

    def _write_status(self, backups: NodeBackups) -> None:
        write_whole(self.status_file, msgspec.json.encode(backups), durable=True)

    def _private(self) -> Path:
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        return self.directory


@functools.lru_cache(maxsize=8)
def _is_own_host(host: str, _period: float) -> bool:
    """Return whether a name or address leads to this machine. A lookup can be slow, so it is made once in a period."""
    if host in ("localhost", socket.gethostname()):
        return True
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM) if host else []
    except (OSError, UnicodeError):
        return False
    return any(_is_own_address(str(address[0])) for *_, address in found)


def _is_own_address(host: str) -> bool:
    try:
        family = socket.AF_INET if ipaddress.ip_address(host).version == 4 else socket.AF_INET6
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            # This sends nothing, and only chooses the source address.
            probe.connect((host, 9))
            return ipaddress.ip_address(host).is_loopback or probe.getsockname()[0] == host
    except (OSError, ValueError):
        return False
