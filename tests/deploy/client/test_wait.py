"""The one loop: what it says, when it gives up, and what it does without an observation."""

import math
import threading

import pytest

from manor.deploy.client import changes, wait
from manor.deploy.client.wait import DeadlineExceeded, Done, Failed, Unknown, WaitFailed, Waiting, poll
from manor.http.client import NoAnswer, NoConnection, NotAuthorised, Refused
from tests.deploy.client.clock import virtual_clock as virtual_clock


def run(clock, check, **options):
    """Return the value, and the lines with their times."""
    lines = []
    return poll(check, say=lambda text: lines.append((clock.time, text)), **{"within_s": 100, **options}), lines


def raising(error):
    def check(_waited_s):
        raise error

    return check


def test_a_short_wait_is_silent(virtual_clock):
    assert run(virtual_clock, lambda waited_s: Done(7) if waited_s >= 2 else Waiting("web")) == (7, [])


def test_a_long_wait_says_for_what_and_where_and_then_each_change(virtual_clock):
    def check(waited_s):
        return Done(None) if waited_s >= 30 else Waiting("web to stop", ["b", "a"] if waited_s < 20 else ["b"])

    assert run(virtual_clock, check)[1] == [
        (3, "waiting for web to stop on a, b"),
        (20, "waiting for web to stop on b"),
    ]


def test_a_flapping_wait_says_each_line_once(virtual_clock):
    def check(waited_s):
        return Done(None) if waited_s >= 30 else Waiting(("web", "db")[int(waited_s) % 2])

    assert [line for _, line in run(virtual_clock, check)[1]] == ["waiting for db", "waiting for web"]


def test_a_long_list_of_nodes_is_cut_short():
    assert str(Waiting("web", list("abcdefgh"))) == "web on a, b, c, d, e, and 3 more"


def test_only_an_action_that_no_majority_has_stored_yet_is_sent_again(virtual_clock):
    errors = [Refused("no round", 504, {}), Refused("no majority", 504, {"code": "unconfirmed"})]

    def send():
        raise errors.pop()

    with pytest.raises(Refused, match="no round"):
        wait.retry(send)


def test_a_check_that_blocks_is_announced_meanwhile(virtual_clock):
    def check(_waited_s):
        virtual_clock.sleep(30)
        return Done(None)

    assert run(virtual_clock, check)[1] == [(4, "waiting for the cluster to respond")]


def test_the_real_alarm_rings_only_while_its_block_runs():
    rung = threading.Event()
    with wait.Clock().alarm(3600, rung.set):
        pass
    assert not rung.is_set()
    with wait.Clock().alarm(0, rung.set):
        assert rung.wait(60)


def test_the_deadline_names_what_is_missing(virtual_clock):
    waiting = Waiting("web to stop", ["a"], remedy="see `manor ps`")
    with pytest.raises(DeadlineExceeded) as raised:
        run(virtual_clock, lambda _: waiting)
    assert str(raised.value) == "gave up after 100 s waiting for web to stop on a; see `manor ps`"
    assert raised.value.waiting == waiting


def test_a_condition_may_set_the_deadline(virtual_clock):
    with pytest.raises(DeadlineExceeded, match="after 900 s"):
        run(virtual_clock, lambda _: Waiting("db", within_s=900))


def test_progress_restarts_the_deadline_but_going_in_circles_does_not(virtual_clock):
    with pytest.raises(DeadlineExceeded, match="after 280 s"):
        run(virtual_clock, lambda waited_s: Waiting("web", progress=waited_s // 90 % 3))


def test_time_without_a_limit_does_not_count_afterwards(virtual_clock):
    with pytest.raises(DeadlineExceeded, match="after 600 s"):
        run(virtual_clock, lambda waited_s: Waiting("a job", within_s=math.inf if waited_s <= 500 else None))


def test_a_failure_is_raised_at_once_as_the_callers_error(virtual_clock):
    with pytest.raises(WaitFailed, match=r"^it crashes$"):
        run(virtual_clock, lambda _: Failed("it crashes"))
    with pytest.raises(LookupError, match="it crashes"):
        run(virtual_clock, lambda _: Failed("it crashes"), error=LookupError)
    assert virtual_clock.time == 0


@pytest.mark.parametrize("error", [NoConnection("it is off"), Refused("busy", 503, {}), Unknown("a report", ["a"])])
def test_an_unknown_outcome_has_a_deadline_even_if_the_wait_has_none(virtual_clock, error):
    with pytest.raises(type(error)):
        run(virtual_clock, raising(error), within_s=math.inf)
    assert virtual_clock.time == 60


@pytest.mark.parametrize("error", [NotAuthorised("no"), Refused("bad", 400, {}), KeyError("bug")])
def test_other_errors_end_the_wait(virtual_clock, error):
    with pytest.raises(type(error)):
        run(virtual_clock, raising(error))
    assert virtual_clock.time == 0


@pytest.mark.parametrize(
    ("error", "line"),
    [
        (KeyboardInterrupt(), "not confirmed, but the request may have arrived: web is stopped"),
        (NoAnswer("late"), "not confirmed, but the request may have arrived: web is stopped"),
        (Refused("no leader", 503, {"code": "not-leader"}), "web was not stopped"),
        (NotAuthorised("no"), "web was not stopped"),
    ],
)
def test_a_change_without_a_response_may_have_been_made(error, line):
    changes.clear()
    changes.pending("web", "web was not stopped")
    with changes.attempt("db", "db is stopped"):
        pass
    with pytest.raises(type(error)), changes.attempt("web", "web is stopped"):
        raise error
    assert sorted(changes.describe()) == ["db is stopped", line]
