"""Tell from a container's variables whether it may use a database or a queue. A false hit only keeps a bad release."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

# The schemes of databases' URLs, as patterns: those whose schema manor can read, and others.
READABLE_SCHEMES: Final = "postgres(?:ql)?|postgis|pgsql|ecto|mysql2?|trilogy|mariadb"
UNREADABLE_SCHEMES: Final = "mongodb|mssql|sqlserver|oracle|libsql|cockroachdb|clickhouse|neo4j|couchdb"

_STORES: Final = (
    f"{READABLE_SCHEMES}|{UNREADABLE_SCHEMES}|"
    "turso|cassandra|mongo|dynamodb|elasticsearch|opensearch|supabase|firebase|firestore|"
    "rediss?|valkey|amqps?|rabbitmq|kafka|nats|sqs|mqtts?"
)
_WORDS: Final = "db|database|datasource|sql|pg(?:host|database|user|password)|connectionstrings?|broker|queue|bucket"
_NAME: Final = rf"(?:\A|[_.-])(?:{_STORES}|{_WORDS})(?:\Z|[_.-])"
_URL: Final = rf"(?:{_STORES}|s3)(?:\+\w+)?://"


def find_data_variable(variables: Mapping[str, str]) -> str | None:
    """Return the name of a variable that suggests one, by that name or by its URL."""
    found = (name for name, value in variables.items() if re.search(_NAME, name.lower()) or _is_store_url(value))
    return min(found, default=None)


def _is_store_url(value: str) -> bool:
    return value.lower().startswith("jdbc:") or ("://" in value and bool(re.match(_URL, value.lower())))
