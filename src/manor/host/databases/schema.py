"""What the fingerprints of all database engines share.

A migration that changes only rows looks like the users' writes, except in its ledger: the table in which a framework
records what it has applied. So a fingerprint also says which databases have no known ledger with an entry.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final

import msgspec

# The tables in which frameworks record their migrations, by lower-case name. Some keep one row, so the content counts.
MIGRATION_TABLES: Final = (
    "(migrat(e|ions?)_*(history|versions?|log)?|alembic_version|schema_?(history|info|versions?|revisions?)"
    "|databasechangelog|sequelize(meta|data)|db_version|versioninfo|phinxlog|aerich|play_evolutions"
    "|(sql|db|schema|applied)_?(patche|script|change|update|upgrade)s)$"
)
READ_WITHIN_S: Final = 6.0


class Unobservable(Exception):
    """A fingerprint cannot be taken. The message is a clause for the user."""


class Fingerprint(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a server or a SQLite file.

    Attributes:
        digest: of its schemas and ledgers.
        has_ledger: one of its databases has one.
        without_ledger: a server's databases that have tables, but no ledger.
    """

    digest: str
    has_ledger: bool
    without_ledger: list[str]


def fingerprint_of(description: bytes) -> Fingerprint:
    """Summarize a description, whose lines may come in any order.

    It has the lines `has-tables DATABASE` and `has-ledger DATABASE` where they apply.
    """
    with_tables = set(re.findall(rb"(?m)^has-tables (.*)", description))
    with_ledger = set(re.findall(rb"(?m)^has-ledger (.*)", description))
    return Fingerprint(
        digest=hashlib.sha256(b"\n".join(sorted(description.splitlines()))).hexdigest()[:16],
        has_ledger=bool(with_ledger),
        without_ledger=sorted(name.decode(errors="replace") for name in with_tables - with_ledger),
    )
