"""How a test waits for a condition."""

from manor.demo.wait import polls

# Generous, because the machine may be busy with other tests.
WITHIN_S = 120.0


def wait_until(condition, what="", within_s=WITHIN_S):
    """Return the condition's first true value, or fail at the deadline.

    An OSError means not yet, as when a port is still closed. `what` names the condition in the failure, and may be a
    function that describes the state at that moment.
    """
    last = None
    for _ in polls(within_s, 0.02):
        try:
            if last := condition():
                return last
        except OSError as error:
            last = error
    raise AssertionError(
        f"not within {within_s:g} s: {what() if callable(what) else what or condition}; last: {last!r}"
    )
