"""How a test waits for a condition."""

from manor.cli.demo.wait import POLL_S, WaitTimeout, polls
from manor.config.errors import ManorError

# Generous, because the machine may be busy with other tests.
WITHIN_S = 120.0
_LOCAL_POLL_S = 0.02

# What a query of a node raises while that node starts, or while its response is incomplete.
NODE_ERRORS = (ManorError, OSError, ValueError, KeyError)


def wait_until(condition, what="", within_s=WITHIN_S, *, tolerate=()):
    """Return the condition's first true value, or raise WaitTimeout at the deadline.

    Args:
        what: names the condition in the failure. It may be a function that describes the state at that moment.
        tolerate: the exceptions that mean "not yet". Such a condition queries a server, so it is polled less often.
    """
    result = last_error = None
    for _ in polls(within_s, POLL_S if tolerate else _LOCAL_POLL_S):
        try:
            if result := condition():
                return result
        except tolerate as error:
            last_error = f"{type(error).__name__}: {error}"
    awaited = what() if callable(what) else what or condition
    raise WaitTimeout(f"{awaited}: not within {within_s:g} s; last result: {result!r}; last error: {last_error}")
