"""Expected failures of lithos.

LithosError        exit status 1
  Fatal            the command cannot continue
    NotFound       exit status 127: bubblewrap or manor-init is missing
  StartRefused     one instance cannot start; retried after `restart-timeout`
    StartDelayed   what it needs is on its way
    DatabaseInUse  it has to wait for another container
      StartsInTurn until that one has shown whether it is a database server
  UsageError       exit status 2
"""

from __future__ import annotations

from manor.config.errors import ManorError


class LithosError(ManorError):
    """An expected failure of one of the lithos commands."""


class Fatal(LithosError):
    """The command cannot continue, for example because of an invalid master.yaml or another running master."""


class NotFound(Fatal):
    exit_status = 127


class StartRefused(LithosError):
    """An instance cannot start. The message names file and option; the caller adds the instance's name."""


class StartDelayed(StartRefused):
    """An instance needs something that arrives by itself, such as a replicated volume."""


class DatabaseInUse(StartRefused):
    """Another container runs a database server on the instance's data directory."""

    def __init__(self, message: str, volume: str) -> None:
        super().__init__(message)
        self.volume = volume


class StartsInTurn(DatabaseInUse):
    """Another container has just started on the instance's volume, and may turn out to be the same database server."""

    def __init__(self, message: str) -> None:
        super().__init__(message, volume="")
