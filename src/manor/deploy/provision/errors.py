"""The errors of this package."""

from collections.abc import Iterable

from manor.config.errors import ManorError


class SetupFailed(ManorError):
    """`manor setup` cannot continue; the message names the host, the cause and the remedy."""


class TwoClusters(SetupFailed):
    """The machines belong to different clusters."""


class NothingReached(SetupFailed):
    """No SSH connection to any of the machines could be made."""

    exit_status = 3


class ClusterBusy(SetupFailed):
    """Another administrator is changing the cluster."""


def refuse_if(problems: Iterable[str]) -> None:
    if text := "\n".join(problems):
        raise SetupFailed(f"{text}\nnothing was changed")
