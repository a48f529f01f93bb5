"""What has changed in `manor.databases` since a release. Its modules come from other packages."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    names={
        "databases.engines:FIRST_USER_OID": "databases.postgres:FIRST_USER_OID",
        "databases.engines:MYSQL_OWN_SCHEMAS": "databases.mysql:MYSQL_OWN_SCHEMAS",
    },
    dataclasses=["databases.capabilities:Engine"],
)
