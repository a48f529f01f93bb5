"""The released home of `manor restart` and `manor remove`, kept for existing callers."""

from manor.cli.projects.down import remove
from manor.cli.projects.restart import main as restart
from manor.cli.runner import INTERRUPTED
from manor.client.timeouts import SETTLES_WITHIN_S as STOP_WITHIN_S
from manor.client.wait import EVERY_S as POLL_S

__all__ = ["INTERRUPTED", "POLL_S", "STOP_WITHIN_S", "remove", "restart"]
