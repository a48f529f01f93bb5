"""The table of the database engines that manor knows. Those that it only recognises are defined here."""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection
from typing import Final

from manor.host.databases import sqlite
from manor.host.databases.capabilities import Engine, Memory
from manor.host.databases.mongodb import MONGODB
from manor.host.databases.mysql import MYSQL
from manor.host.databases.postgres import POSTGRES
from manor.host.databases.redis import REDIS

RABBITMQ: Final = Engine(
    name="RabbitMQ",
    markers=(".+@.+-(feature_flags|plugins-expand)",),
    open_file=r"[^/]+@[^/]+/((quorum|coordination)/[^/]+/names|msg_stores/vhosts/[^/]+/recovery)\.dets",
    programs=("rabbitmq-server",),
    variable="RABBITMQ_MNESIA_BASE",
    default="/var/lib/rabbitmq/mnesia",
    is_schemaless=True,
)

# One container at a time may run these on a directory.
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

DUMPS: Final = (*(engine.dump for engine in SERVERS), sqlite.DUMP)
# The variables from which images create their logins.
LOGIN_VARIABLES: Final = tuple(
    "".join(parts)
    for parts in itertools.product(
        [prefix for engine in SERVERS if engine.logins for prefix in engine.logins.prefixes],
        ("PASSWORD", "ROOT_PASSWORD", "POSTGRES_PASSWORD", "USER", "ROOT_USER", "USERNAME"),
        ("", "_FILE"),
    )
)
_ANY_MARKER: Final = re.compile("|".join(marker for engine in (*SERVERS, *STORES) for marker in engine.markers))


def servers_named(*names: str) -> list[Engine]:
    """Return the servers with these names. A later release may have stored one that is unknown."""
    return [engine for engine in SERVERS if engine.name in names]


def memory_of(name: str) -> Memory | None:
    return next((engine.memory for engine in servers_named(name)), None)


def directory_owner(names: Collection[str]) -> Engine | None:
    """Return the engine for which a directory with these entries is one database."""
    return next((engine for engine in servers_in(names, (*SERVERS, *STORES)) if engine.owns_directory), None)


def servers_in(names: Collection[str], engines: Collection[Engine] = SERVERS) -> list[Engine]:
    """Return those of the engines whose markers are among a directory's entries."""
    if not any(map(_ANY_MARKER.fullmatch, names)):  # most directories, which may be large
        return []
    return [engine for engine in engines if engine.is_data_directory(names)]
