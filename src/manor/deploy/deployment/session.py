"""The cluster that a command changes, and where it reports."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from manor.config.findings import warn
from manor.deploy.client.connection import Connection
from manor.deploy.provision.clusters import Cluster
from manor.image_delivery.progress import Display, LinesDisplay


class Session(msgspec.Struct, frozen=True):
    """One command's connection to the cluster, and its output, which also shows what the connection waits for.

    Actions and waits go through `connection`. Its bare client is for uploads, the volumes' nodes, and the reads that
    only add to a message, which must not be retried.
    """

    connection: Connection
    display: Display
    cluster: Cluster | None = None  # needed to deliver a release
    to_stderr: Callable[[str], None] | None = None  # set if the display is only for results
    is_running: Callable[[str], bool] = lambda _: False  # whether a dead node responds over SSH

    def __post_init__(self) -> None:
        self.connection.say = self.note

    def warn(self, text: str) -> None:
        warn(text, say=self.note)

    def note(self, text: str) -> None:
        """Show a line that is no result, such as what the command waits for."""
        (self.to_stderr or self.display.say)(text)


class CallbackDisplay(LinesDisplay):
    """A display that passes each line to a function."""

    def __init__(self, say: Callable[[str], None]) -> None:
        super().__init__()
        self._say = say

    def say(self, text: str) -> None:
        self._say(text)
