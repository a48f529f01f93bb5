"""What the fingerprints of all database engines share."""

from __future__ import annotations

import hashlib
from typing import Final

# The tables in which frameworks record their migrations, by lower-case name. Some keep one row, so the content counts.
MIGRATION_TABLES: Final = (
    "(migrat(e|ions?)_*(history|versions?|log)?|alembic_version|schema_?(history|info|versions?|revisions?)"
    "|databasechangelog|sequelize(meta|data)|db_version|versioninfo|phinxlog|aerich|play_evolutions"
    "|(sql|db|schema|applied)_?(patche|script|change|update|upgrade)s)$"
)
READ_WITHIN_S: Final = 6.0


class Unobservable(Exception):
    """A fingerprint cannot be taken. The message is a clause for the user."""


def digest_of(description: bytes) -> str:
    """Return the fingerprint of a schema's description, whose lines may come in any order."""
    return hashlib.sha256(b"\n".join(sorted(description.splitlines()))).hexdigest()[:16]
