"""The storage settings that every node stores, and the ceph.conf that follows from them."""

from __future__ import annotations

import base64
import secrets
import struct
from pathlib import Path
from typing import Final

import msgspec

from manor.config.errors import ManorError
from manor.model.volumes.replication import COPIES

DIRECTORY: Final = Path("/etc/manor/ceph")
CONFIG_FILE: Final = DIRECTORY / "storage.json"
CEPH_CONF: Final = DIRECTORY / "ceph.conf"
KEYRING: Final = DIRECTORY / "keyring"
DATA_DIRECTORY: Final = Path("/var/lib/manor-ceph")
MONITOR_PORT: Final = 3300
OSD_PORTS: Final = (6800, 6831)
PLACEMENT_GROUPS: Final = 16
YEAR_S: Final = 365 * 86_400
MEMORY_DEFAULT: Final = 6 << 30  # Ceph's own targets: 4 GiB for an OSD, and 2 GiB for a monitor
MEMORY_SMALL: Final = 768 << 20

_SAFETY: Final = {
    "osd_pool_default_size": COPIES,
    "osd_pool_default_min_size": COPIES - 1,
    "osd_pool_default_pg_autoscale_mode": "off",
    "mon_osd_blocklist_default_expire": 10 * YEAR_S,  # after Ceph's one hour, an old holder could write again
    "mon_osd_down_out_interval": 0,  # there is no fourth node to take a copy
    "mon_warn_on_osd_down_out_interval_zero": "false",
    "osd_scrub_auto_repair": "true",  # from a copy with the right checksum
    "auth_allow_insecure_global_id_reclaim": "false",
    "ms_cluster_mode": "secure",
    "ms_service_mode": "secure",
    "ms_bind_msgr1": "false",
    "ms_bind_port_min": OSD_PORTS[0],
    "ms_bind_port_max": OSD_PORTS[1],
}
_FAST_FAILOVER: Final = {
    "osd_heartbeat_interval": 2,
    "osd_heartbeat_grace": 8,
    "mon_osd_adjust_heartbeat_grace": "false",
    "osd_mon_report_interval": 1,
    "osd_client_watch_timeout": 15,
    "mon_lease": 3,
    "mon_election_timeout": 3,
    "mon_client_ping_interval": 2,
    "mon_client_ping_timeout": 6,
    "osd_recovery_sleep_hdd": 0,  # virtual disks often claim to rotate
}
_SMALL_CACHES: Final = {
    "bluestore_cache_autotune": "false",
    "bluestore_cache_size": 128 << 20,
    "bluestore_rocksdb_options_annex": "write_buffer_size=16777216,max_total_wal_size=67108864",
    "osd_min_pg_log_entries": 100,
    "osd_max_pg_log_entries": 500,
    "mon_memory_autotune": "false",
    "rocksdb_cache_size": 32 << 20,
    "osd_op_num_shards": 1,
    "osd_op_num_threads_per_shard": 2,
}


class Disk(msgspec.Struct, frozen=True, kw_only=True):
    """Where a node stores its copy: on a block device, or else in a preallocated file."""

    device: str = ""
    file_size: int = 0


class Server(msgspec.Struct, frozen=True, kw_only=True):
    """A node with a monitor and an OSD."""

    address: str
    id: str  # the UUID of its OSD; a rebuilt node gets a new one
    disk: Disk
    is_built: bool = False

    def monitor_name(self, node: str) -> str:
        return f"{node}-{self.id[:8]}"

    @property
    def monitor_address(self) -> str:
        host = f"[{self.address}]" if ":" in self.address else self.address
        return f"[v2:{host}:{MONITOR_PORT}]"


class StorageConfig(msgspec.Struct, frozen=True, kw_only=True):
    format: int = 1
    serial: int = 0  # rises at each change
    node: str = ""  # that has this file
    fsid: str = ""
    pool: str = "manor"
    user: str = "manor"
    key: str
    admin_key: str = ""  # this and the next are stored only on servers
    monitor_key: str = ""
    servers: dict[str, Server] = {}
    external_monitors: list[str] = []
    clients: dict[str, list[str]] = {}  # every node, with its addresses
    small_caches: bool = False

    @property
    def is_formed(self) -> bool:
        """Whether any server has been built. If so, the pool may hold data, and no node may start a new cluster."""
        return any(server.is_built for server in self.servers.values())

    @property
    def observers(self) -> list[str]:
        """The nodes that check the pool's health."""
        return sorted(self.servers or self.clients)[:COPIES]

    @property
    def daemon_memory(self) -> int:
        return MEMORY_SMALL if self.small_caches else MEMORY_DEFAULT

    def for_node(self, node: str) -> StorageConfig:
        own = msgspec.structs.replace(self, node=node)
        return own if node in self.servers else msgspec.structs.replace(own, admin_key="", monitor_key="")


def read_config() -> StorageConfig | None:
    try:
        return msgspec.json.decode(CONFIG_FILE.read_bytes(), type=StorageConfig)
    except FileNotFoundError:
        return None
    except msgspec.MsgspecError as error:
        raise ManorError(f"{CONFIG_FILE}:1:1: {error}; delete it, and run `manor storage enable`") from error


def new_key() -> str:
    """Generate a cephx key: the cipher (AES), a creation time, and the secret with its length."""
    return base64.b64encode(struct.pack("<HIIH", 1, 0, 0, 16) + secrets.token_bytes(16)).decode()


def is_aes_key(key: str) -> bool:
    """Return whether a cephx key has the cipher that every client supports."""
    return base64.b64decode(key[:4])[:2] == struct.pack("<H", 1)


def ini_section(name: str, settings: dict[str, object]) -> str:
    return f"[{name}]\n" + "".join(f"{option} = {value}\n" for option, value in settings.items())


def render_keyring(config: StorageConfig) -> str:
    keys = {"admin": config.admin_key, config.user: config.key}
    return "".join(ini_section(f"client.{user}", {"key": key}) for user, key in keys.items() if key)


def render_ceph_conf(config: StorageConfig) -> str:
    monitors = config.external_monitors or [server.monitor_address for server in config.servers.values()]
    shared: dict[str, object] = {
        "mon_host": " ".join(monitors),
        "ms_client_mode": "secure",
        "mon_client_hunt_interval": 1,
        "log_to_file": "false",
    }
    sections: dict[str, dict[str, object]] = {
        "global": shared,
        "client": {"keyring": KEYRING, "rbd_default_pool": config.pool},
    }
    if (server := config.servers.get(config.node)) is not None:
        shared |= _SAFETY | _FAST_FAILOVER | (_SMALL_CACHES if config.small_caches else {})
        shared |= {"fsid": config.fsid, "mon_cluster_log_to_file": "false"}
        if ":" in server.address:
            shared |= {"ms_bind_ipv6": "true", "ms_bind_ipv4": "false"}
        sections["mon"] = {
            "mon_data": DATA_DIRECTORY / "mon",
            "public_addrv": server.monitor_address,
            "mon_data_avail_crit": 1,  # percent; the monitor exits below it, and shares its disk with container images
        }
        sections["osd"] = {
            "osd_data": DATA_DIRECTORY / "osd",
            "public_addr": server.address,
            "cluster_addr": server.address,
            "crush_location": f"root=default host={server.monitor_name(config.node)}",
        }
    return "# Written by manor storage\n" + "".join(ini_section(name, settings) for name, settings in sections.items())
