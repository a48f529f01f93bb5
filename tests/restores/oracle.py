"""Compare a restore's result with the ledger. No I/O. Each check yields a `Wrong` for what it finds."""

from math import inf
from pathlib import PurePosixPath
from typing import NamedTuple

from tests.restores.ledger import describe_difference

SETTING = "setting "  # how the names begin that the WAL does not carry
# The kernel dates a change of a file by its last timer tick, so no backup can order it more exactly.
FILE_CLOCK_MS = 10


class Wrong(NamedTuple):
    kind: str
    detail: str


def check_database(ledger, state, requested, promise):
    """The rows and tables together must be those of one instant, and so must the settings, or as old as it says."""
    reaches = promise.reaches
    if reaches.first > requested.last:
        yield Wrong("plan after the moment", f"the database reaches {reaches}")
    # An earlier moment is only known to the second, if that is all that the plan prints.
    since = reaches.last if reaches.last == requested.last else reaches.first
    for what, is_setting in (("rows", False), ("settings", True)):

        def part_of(whole, is_setting=is_setting):
            return {name: value for name, value in whole.items() if name.startswith(SETTING) == is_setting}

        oldest = promise.oldest if is_setting and promise.oldest is not None else since
        found, expected = part_of(state), list(map(part_of, ledger.states(oldest, reaches.last)))
        if found in expected:
            continue
        if found in map(part_of, ledger.states(reaches.last, requested.last)):
            kind = "newer than the plan"
        elif found in map(part_of, ledger.states(-inf, since)):
            kind = "older than the plan"
        elif found in map(part_of, ledger.states(requested.last, inf)):
            kind = "from after the moment"
        else:
            kind = "of no moment"
        yield Wrong(f"{what} {kind}", describe_difference(found, expected[0]))


def check_files(ledger, state, requested, promise, moves=()):
    """Each path must be as the plan promises. `moves` are the times at which a move of the volume ended."""
    reaches = promise.reaches
    if reaches.first > requested.last:
        yield Wrong("plan after the moment", f"the files reach {reaches}")
    moment = reaches.last if reaches.last == requested.last else reaches.first
    until = requested.last + FILE_CLOCK_MS
    exact = ledger.states(moment - FILE_CLOCK_MS, until)
    older = exact if promise.oldest is None else ledger.states(promise.oldest - FILE_CLOCK_MS, until)
    changed = ledger.changed_after(moment - FILE_CLOCK_MS)
    changed |= {str(PurePosixPath(path).parent) for path in changed}
    has_moved = any(moment <= time <= ledger.end_of_history(moment) for time in moves)
    for path in sorted(set(state).union(*exact)):
        value = state.get(path)
        is_excused = has_moved or not changed.isdisjoint([path, *map(str, PurePosixPath(path).parents)])
        is_excused |= any(path not in other for other in exact)  # what was deleted may come back
        if any(value == other.get(path) for other in (older if is_excused else exact)):
            continue
        if value is None:
            kind = "missing"
        elif any(value == other.get(path) for other in ledger.states(-inf, until)):
            kind = "older than the plan"
        elif any(value == other.get(path) for other in ledger.states(until, inf)):
            kind = "from after the moment"
        else:
            kind = "of no moment"
        yield Wrong(f"files {kind}", f"{path!a} is {value!a}, not {exact[0].get(path)!a}")


def check_timeline(timeline, earlier):
    if timeline <= max(earlier):
        yield Wrong("timeline reused", f"it is {timeline}, and {max(earlier)} has been used")
