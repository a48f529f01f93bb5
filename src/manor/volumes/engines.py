"""The database engines that manor knows. The lock on a node, the choice of mounts and backups all use this table."""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection
from typing import Final

from msgspec import Struct


class Engine(Struct, frozen=True, kw_only=True):
    """How to recognise an engine by its files, by a running server, and by a command line. No I/O.

    Attributes:
        markers: regular expressions for a name at the top of its data directory.
        beside: names that must be there too, if the markers are not distinctive.
        control_file: a file that only a complete data directory has.
        scratch: a directory inside that one which looks like a data directory, but is rebuilt at each start.
        owns_directory: all in that directory belongs to the database.
        open_file: a regular expression for a path in that directory which a server keeps locked or open for update.
        threads: names that a server gives to its threads.
        has_shared_memory: a server maps System V shared memory.
        enters_directory: a server makes its data directory the working one.
        programs: the server's usual names. None are listed if it locks its directory itself, also between containers.
        launchers: programs that start it.
        options, variable, default: where a command line names the data directory, in that order.
    """

    name: str
    markers: tuple[str, ...] = ()
    beside: tuple[str, ...] = ()
    control_file: str = ""
    scratch: str = ""
    owns_directory: bool = True
    open_file: str = ""
    threads: tuple[str, ...] = ()
    has_shared_memory: bool = False
    enters_directory: bool = False
    programs: tuple[str, ...] = ()
    launchers: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    variable: str = ""
    default: str = ""

    def is_data_directory(self, names: Collection[str]) -> bool:
        """Return whether a directory with these entries holds its data."""
        has_marker = any(re.fullmatch(marker, name) for marker in self.markers for name in names)
        return has_marker and all(name in names for name in self.beside)

    def is_scratch(self, directory: str) -> bool:
        """Return whether a directory with this engine's files is only a server's scratch space, and so no database."""
        return bool(self.scratch) and f"/{directory}".endswith(f"/{self.scratch}")


POSTGRES: Final = Engine(
    name="PostgreSQL",
    markers=("PG_VERSION",),
    control_file="global/pg_control",
    has_shared_memory=True,
    enters_directory=True,
    programs=("postgres", "postmaster"),
    launchers=("pg_ctl",),
    options=("-D", "--pgdata"),
    variable="PGDATA",
)
MYSQL: Final = Engine(
    name="MariaDB or MySQL",
    markers=("ibdata1", "aria_log_control"),
    control_file="ibdata1",
    open_file="ibdata1|aria_log_control",
    enters_directory=True,
    programs=("mariadbd", "mysqld"),
    launchers=("mariadbd-safe", "mysqld_safe"),
    options=("--datadir",),
    default="/var/lib/mysql",
)
MONGODB: Final = Engine(
    name="MongoDB",
    markers=("WiredTiger",),
    control_file="WiredTiger",
    scratch="_tmp/spilldb",
    open_file=r"WiredTiger\.lock",
    programs=("mongod",),
    options=("--dbpath",),
    default="/data/db",
)
FIRST_USER_OID: Final = 16384  # of PostgreSQL, whose files are named after such numbers
MYSQL_OWN_SCHEMAS: Final = ("mysql", "performance_schema", "sys")
# The variables from which images of PostgreSQL, MariaDB and MySQL create their logins.
LOGIN_VARIABLES: Final = tuple(
    "".join(parts)
    for parts in itertools.product(
        ("POSTGRES_", "POSTGRESQL_", "MARIADB_", "MYSQL_"),
        ("PASSWORD", "ROOT_PASSWORD", "POSTGRES_PASSWORD", "USER", "ROOT_USER", "USERNAME"),
        ("", "_FILE"),
    )
)
_REDIS_PROGRAMS: Final = ("redis-server", "valkey-server", "keydb-server")
REDIS: Final = Engine(
    name="Redis or Valkey",
    markers=(r"dump\.rdb", "appendonlydir", r"appendonly\.aof"),
    owns_directory=False,
    threads=("bio_close_file", *_REDIS_PROGRAMS),  # before Redis 6, threads have the name of the program
    enters_directory=True,
    programs=_REDIS_PROGRAMS,
    options=("--dir",),
    default=".",
)
RABBITMQ: Final = Engine(
    name="RabbitMQ",
    markers=(".+@.+-(feature_flags|plugins-expand)",),
    open_file=r"[^/]+@[^/]+/((quorum|coordination)/[^/]+/names|msg_stores/vhosts/[^/]+/recovery)\.dets",
    programs=("rabbitmq-server",),
    variable="RABBITMQ_MNESIA_BASE",
    default="/var/lib/rabbitmq/mnesia",
)

# One container at a time may run these on a directory. Names are stored in claims, so never change one.
SERVERS: Final = (
    POSTGRES,
    MYSQL,
    MONGODB,
    REDIS,
    RABBITMQ,
    Engine(name="Elasticsearch or OpenSearch", markers=(r"node\.lock",), beside=("_state",), open_file=r"node\.lock"),
    Engine(
        name="ClickHouse",
        markers=("uuid", "preprocessed_configs", "format_schemas", "metadata_dropped"),
        beside=("metadata",),
        open_file="status",
    ),
    Engine(name="etcd", markers=("wal",), beside=("snap",), open_file="snap/db"),
)

# Directories whose files are valid only together, whichever program uses them.
STORES: Final = (
    Engine(name="Redis's append-only log", markers=(r".+\.aof\.manifest",)),
    Engine(name="Mnesia", markers=(r"schema\.DAT",)),
    Engine(name="LevelDB or RocksDB", markers=("MANIFEST-[0-9]+",)),
    Engine(name="Badger", markers=("KEYREGISTRY",)),
    Engine(name="Lucene", markers=("segments_[0-9a-z]{1,3}", r"_[0-9a-z]+\.si")),
    Engine(name="Derby", markers=(r"README_DO_NOT_TOUCH_FILES\.txt",)),
    Engine(name="Prometheus", markers=("chunks_head",)),
)

_ANY_MARKER: Final = re.compile("|".join(marker for engine in (*SERVERS, *STORES) for marker in engine.markers))


def servers_in(names: Collection[str]) -> list[Engine]:
    """Return the servers whose data is in a directory with these entries."""
    return _engines_in(names, SERVERS)


def directory_owner(names: Collection[str]) -> Engine | None:
    """Return the engine for which a directory with these entries is one database."""
    return next((engine for engine in _engines_in(names, (*SERVERS, *STORES)) if engine.owns_directory), None)


def _engines_in(names: Collection[str], engines: Collection[Engine]) -> list[Engine]:
    if not any(map(_ANY_MARKER.fullmatch, names)):  # most directories, which may be large
        return []
    return [engine for engine in engines if engine.is_data_directory(names)]
