"""Create and remove this node's monitor and OSD. Every step can be repeated after an interruption."""

from __future__ import annotations

import json
import os
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from manor.host.ceph import disks
from manor.host.ceph.config import (
    CEPH_CONF,
    DATA_DIRECTORY,
    PLACEMENT_GROUPS,
    Server,
    StorageConfig,
    ini_section,
    new_key,
)
from manor.host.ceph.health import Quorum
from manor.host.ceph.pool import Pool
from manor.host.ceph.programs import run
from manor.host.kernel.file_systems import sync_file_system
from manor.host.kernel.files import remove_tree, write_whole

_UNITS: Final = ("manor-ceph-osd", "manor-ceph-mon")
_ID_FILE: Final = DATA_DIRECTORY / "id"
_CONF: Final = f"--conf={CEPH_CONF}"


def stored_server_id() -> str:
    """Return the `Server.id` that this node's data belongs to, if it has any."""
    return _ID_FILE.read_text() if _ID_FILE.exists() else ""


def remove_daemons() -> None:
    """Stop this node's monitor and OSD, and delete their data directory. A device keeps its content."""
    if DATA_DIRECTORY.exists():
        run("systemctl", "disable", "--now", *_UNITS, within_s=None)
        _ID_FILE.unlink(missing_ok=True)
        remove_tree(DATA_DIRECTORY)


def _cipher_options() -> list[str]:
    """Return monmaptool's options that allow `aes` keys, the only kind that Linux supports before 7.0.

    From Ceph 19.2.6 and 20.2.4, a new cluster refuses them by default. Earlier versions reject the option.
    """
    if "auth-allowed-ciphers" in run("monmaptool", "--help"):
        return ["--auth-allowed-ciphers=aes,aes256k"]
    return []


@dataclass(frozen=True, slots=True)
class Daemons:
    """This node's monitor and OSD. Methods raise StorageError and OSError."""

    config: StorageConfig

    @property
    def _server(self) -> Server:
        return self.config.servers[self.config.node]

    @property
    def _pool(self) -> Pool:
        return Pool(self.config)

    def quorum(self) -> Quorum:
        return msgspec.convert(self._pool.monitor("quorum_status"), Quorum)

    def retire_others(self) -> None:
        """Take the daemons of a replaced node out of Ceph, which also revokes its OSD's key."""
        servers = self.config.servers
        monitors = {server.monitor_name(name) for name, server in servers.items()}
        for osd in self._pool.osd_map().osds:
            if all(server.id != osd.uuid for server in servers.values()):
                self._pool.monitor("osd down", ids=[str(osd.osd)])
                self._pool.monitor("osd purge-actual", id=osd.osd, yes_i_really_mean_it=True)
        for monitor in self.quorum().monmap.mons:
            if monitor.name not in monitors:
                self._pool.monitor("osd crush rm", name=monitor.name)
                self._pool.monitor("mon rm", name=monitor.name)

    def start_monitor(self) -> None:
        DATA_DIRECTORY.mkdir(exist_ok=True)
        write_whole(_ID_FILE, self._server.id.encode(), durable=True)
        if not self._is_created("mon"):
            self._create_monitor()
        run("systemctl", "enable", "--now", "manor-ceph-mon")

    def start_osd(self) -> None:
        if not self._is_created("osd"):
            self._create_osd()
        run("systemctl", "enable", "--now", "manor-ceph-osd")

    def create_pool(self) -> None:
        name = self.config.pool
        if all(pool.pool_name != name for pool in self._pool.osd_map().pools):
            self._pool.monitor("osd pool create", pool=name, pg_num=PLACEMENT_GROUPS)
        self._pool.monitor("osd pool application enable", pool=name, app="rbd")
        # No manager runs; the package's docstring says why.
        self._pool.monitor("health mute", code="MGR_DOWN", sticky=True)

    def _create_monitor(self) -> None:
        config = self.config
        name = self._server.monitor_name(config.node)
        remove_tree(DATA_DIRECTORY / "mon")
        with tempfile.TemporaryDirectory(dir=DATA_DIRECTORY) as scratch:
            monitor_map = Path(scratch, "monmap")
            keyring = Path(scratch, "keyring")
            keyring.write_text(self._first_keyring())
            if config.is_formed:
                run("ceph", _CONF, "mon", "getmap", "-o", monitor_map)
            else:
                members = [
                    ("--addv", server.monitor_name(node), server.monitor_address)
                    for node, server in config.servers.items()
                ]
                words = [word for member in members for word in member]
                run("monmaptool", _CONF, "--create", "--fsid", config.fsid, *words, *_cipher_options(), monitor_map)
            run("ceph-mon", _CONF, "--mkfs", "--id", name, "--monmap", monitor_map, "--keyring", keyring)
        self._mark_created("mon", name)

    def _first_keyring(self) -> str:
        config = self.config
        everything = {f"caps {daemon}": '"allow *"' for daemon in ("mon", "osd", "mgr")}
        images = {"caps mon": '"profile rbd"', "caps osd": f'"profile rbd pool={config.pool}"'}
        return (
            ini_section("mon.", {"key": config.monitor_key, "caps mon": '"allow *"'})
            + ini_section("client.admin", {"key": config.admin_key, **everything})
            + ini_section(f"client.{config.user}", {"key": config.key, **images})
        )

    def _create_osd(self) -> None:
        directory = DATA_DIRECTORY / "osd"
        directory.mkdir(mode=0o700, exist_ok=True)
        secret = directory / "secret"  # `osd new` can be repeated only with the same one
        if not secret.exists():
            write_whole(secret, new_key().encode(), mode=0o600, durable=True)
        key = secret.read_text()
        self._link_disk(directory / "block")
        number = str(self._pool.monitor("osd new", json.dumps({"cephx_secret": key}), uuid=self._server.id)["osdid"])
        write_whole(directory / "keyring", ini_section(f"osd.{number}", {"key": key}).encode(), mode=0o600)
        keep_size = "--bluestore-block-size=0"
        run("ceph-osd", _CONF, "--mkfs", "--id", number, "--osd-uuid", self._server.id, keep_size, within_s=None)
        self._mark_created("osd", number)

    def _link_disk(self, block: Path) -> None:
        disk = self._server.disk
        if not disk.device:
            with open(block, "ab") as file:
                os.posix_fallocate(file.fileno(), 0, disk.file_size)
            return
        if not disks.belongs_to(Path(disk.device), self._server.id):
            disks.measure_unused(disk)
        disks.give_to_osd(Path(disk.device))
        block.unlink(missing_ok=True)
        block.symlink_to(disks.OSD_DEVICE)

    def _is_created(self, daemon: str) -> bool:
        return (DATA_DIRECTORY / f"{daemon}.env").exists()

    def _mark_created(self, daemon: str, id: str) -> None:
        """Hand a daemon's directory to the ceph user, and write the file without which its unit does not start."""
        (DATA_DIRECTORY / daemon).chmod(0o700)
        run("chown", "-R", "ceph:ceph", DATA_DIRECTORY / daemon)
        sync_file_system(DATA_DIRECTORY)
        write_whole(DATA_DIRECTORY / f"{daemon}.env", f"ID={id}\n".encode(), durable=True)
