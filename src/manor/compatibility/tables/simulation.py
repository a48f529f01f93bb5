"""What has changed in `manor.simulation` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    names={
        "simulation.network:Weather": "LinkConditions",
    },
)
