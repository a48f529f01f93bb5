"""The errors of this package."""

from manor.config.errors import ManorError


class SetupFailed(ManorError):
    """`manor setup` cannot continue; the message names the host, the cause and the remedy."""
