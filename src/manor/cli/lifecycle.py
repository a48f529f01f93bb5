"""The released home of `manor restart` and `manor remove`, kept for existing callers."""

from manor.cli.down import POLL_S, STOP_WITHIN_S, remove
from manor.cli.restart import main as restart
from manor.cli.runner import INTERRUPTED

__all__ = ["INTERRUPTED", "POLL_S", "STOP_WITHIN_S", "remove", "restart"]
