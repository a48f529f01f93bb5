"""`manor key`: rotate the cluster key and the keys for secrets."""

from __future__ import annotations

from manor.cli.runner import Command, Context
from manor.deploy.provision import administration


def _rotate(context: Context) -> None:
    administration.rotate(context.cluster, context.display.say, context.warn)
    context.display.say("rotated; secrets use the new key from their project's next deployment")


main = Command(
    "key",
    "Manage the cluster's keys. Needs root on the nodes.",
    subcommands=[
        Command(
            "rotate",
            "replace the cluster key and the keys for secrets, without restarting anything",
            _rotate,
            interrupted="the cluster keeps working; run the same command again",
        )
    ],
)
