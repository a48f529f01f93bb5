"""What has changed in `manor.transfer` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    modules={
        "transfer.sealed_copy": "volumes.disk.sealed_copy",
    },
)
