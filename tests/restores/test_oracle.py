"""The ledger and the oracle accept what a plan promises, and catch each kind of wrong restore."""

import random

import pytest

from tests.restores import gaps, oracle
from tests.restores.ledger import Ledger
from tests.restores.plan import Moment, Promise, read_advice, read_promises
from tests.restores.workloads import DIRECTORY

ONE, TWO = (0o644, "1"), (0o644, "2")
TREE = {"a": DIRECTORY, "a/kept": ONE, "b": DIRECTORY}


def ledger_of(state, operations):
    """Each operation is sent at the time that is its key, and acknowledged 50 ms later."""
    ledger = Ledger()
    ledger.observe(state, 0)
    for time, step in operations.items():
        ledger.send([step], time)
        ledger.acknowledge(time + 50)
    return ledger


def at(time):
    return Moment(time, time)


def kinds(found):
    return [wrong.kind for wrong in found]


ROWS = ledger_of({}, {1000: {"row 1": "0"}, 2000: {"row 2": "0"}, 3000: {"row 1": None}})


@pytest.mark.parametrize(
    ("rows", "requested", "reaches", "expected"),
    [
        ("1 2", 2500, 2500, []),
        ("1", 2020, 2020, []),  # in flight
        ("1 2", 2020, 2020, []),
        ("1", 2051, 2051, ["rows older than the plan"]),
        ("1 2", 1999, 1999, ["rows from after the moment"]),
        ("2", 2500, 1500, ["rows from after the moment"]),
        ("1 2", 2500, 1500, ["rows newer than the plan"]),
        ("1 7", 2500, 2500, ["rows of no moment"]),
        ("2", 2500, 3500, ["plan after the moment"]),
    ],
)
def test_rows_are_those_of_the_plans_moment(rows, requested, reaches, expected):
    state = {f"row {number}": "0" for number in rows.split()}
    assert kinds(oracle.check_database(ROWS, state, at(requested), Promise(at(reaches)))) == expected


def test_settings_are_those_of_the_plans_moment():
    ledger = ledger_of({}, {1000: {"setting work_mem": "1"}, 2000: {"setting work_mem": "2"}})
    found = [
        kinds(oracle.check_database(ledger, state, at(1500), Promise(at(1500))))
        for state in ({}, {"setting work_mem": "1"}, {"setting work_mem": "2"})
    ]
    assert found == [["settings older than the plan"], [], ["settings from after the moment"]]


def test_a_moment_belongs_to_the_history_that_was_live_then():
    ledger = ledger_of({}, {1000: {"row 1": "0"}, 2000: {"row 2": "0"}, 3000: {"row 3": "0"}})
    ledger.begin_history({"row 1": "0"}, 5000)
    ledger.send([{"row 4": "0"}], 6000)
    ledger.acknowledge(6050)
    assert ledger.states(2500, 2500) == [{"row 1": "0", "row 2": "0"}]
    assert ledger.states(6500, 6500) == [{"row 1": "0", "row 4": "0"}]
    assert ledger.changed_after(2500) == {"row 3"}
    assert ledger.uptimes(0) == [(1050, 2050)]


@pytest.mark.parametrize(("rows", "is_loss"), [("1", False), ("1 2", False), ("2", True), ("", True)])
def test_only_an_unacknowledged_operation_may_be_lost(rows, is_loss):
    ledger = ledger_of({}, {1000: {"row 1": "0"}})
    ledger.send([{"row 2": "0"}], 2000)
    assert bool(ledger.observe({f"row {number}": "0" for number in rows.split()}, 3000)) == is_loss


def check_files(before, after, restored, moves=(), promise=None):
    """The moment is 3000, between the operations `before` and `after`. The earlier increment is from 1000."""
    ledger = ledger_of(TREE, {500: {"b/old": ONE}, 700: {"b/old": None}, 2000: before, 4000: after})
    state = {path: value for path, value in (TREE | restored).items() if value is not None}
    return kinds(oracle.check_files(ledger, state, at(3000), promise or Promise(at(3000), oldest=1000), moves))


@pytest.mark.parametrize(
    ("before", "after", "restored", "expected"),
    [
        ({"a/new": ONE}, {}, {"a/new": ONE}, []),
        ({"a/new": ONE}, {"b/other": ONE}, {}, ["files missing"]),
        ({"a/empty": DIRECTORY}, {}, {}, ["files missing"]),
        ({"a/kept": (0o600, "1")}, {}, {}, ["files older than the plan"]),
        ({"a/kept": None}, {}, {}, []),  # the plan says that a deleted file may come back
        ({"a/kept": TWO}, {"a/kept": None}, {}, []),  # it has changed again
        ({"a/new": ONE}, {"a/other": ONE}, {}, []),  # its directory has
        ({}, {"b/other": ONE}, {"b/old": ONE}, ["files older than the plan"]),
        ({}, {"a/kept": None}, {"a/kept": None}, ["files missing"]),
        ({}, {"a/kept": TWO}, {"a/kept": TWO}, ["files from after the moment"]),
        ({}, {"a/kept": (0o600, "1")}, {"a/kept": (0o600, "1")}, ["files from after the moment"]),
        ({}, {"a/kept": None, "a/renamed": ONE}, {"a/renamed": ONE}, ["files from after the moment"]),
        ({}, {}, {"a/kept": (0o644, "torn")}, ["files of no moment"]),
    ],
)
def test_a_path_is_as_at_the_moment_unless_it_has_changed_again(before, after, restored, expected):
    assert check_files(before, after, restored) == expected


def test_a_later_move_or_an_earlier_moment_in_the_plan_allows_older_files():
    assert check_files({"a/new": ONE}, {}, {}, moves=[5000]) == []
    assert check_files({"a/new": ONE}, {}, {}, moves=[2500]) == ["files missing"]
    assert check_files({"a/new": ONE}, {}, {}, promise=Promise(at(1500))) == []
    assert check_files({"a/new": ONE}, {"a/new": TWO}, {}, promise=Promise(at(2500))) == ["files missing"]


def test_a_timeline_is_higher_than_all_before():
    assert kinds(oracle.check_timeline(3, [1, 3, 2])) == ["timeline reused"]
    assert kinds(oracle.check_timeline(4, [1, 3, 2])) == []


def test_the_plan_and_the_advice_are_read():
    plan = (
        "shop/data on node1\n  reaches:  1970-01-01T00:00:09.120Z\n  space:    unknown\n"
        "shop/uploads on node2\n  reaches:  1970-01-01T00:00:09Z\n"
        "  except:   a file that has changed again since may be as old as 1970-01-01T00:00:02Z\n"
    )
    assert read_promises(plan) == {"shop/data": Promise(at(9120)), "shop/uploads": Promise(Moment(9000, 9999), 2000)}
    advice = ["1970-01-01T00:00:01Z", "1970-01-01T00:00:02.000Z"]
    refusal = "the nearest that you can restore is `--at {}` or `--at {}`".format(*advice)
    assert list(map(str, read_advice(refusal))) == advice


def test_a_gap_has_the_first_cause_that_overlaps_it():
    spans = [{"volume": "v", "since": since, "time": since + 10} for since in (0, 30, 60, 90)]
    events = [gaps.Event("crash", 15, 18), gaps.Event("restore", 22, 25), gaps.Event("move", 39, 45)]
    causes = [gaps.cause_of_gap(moment, spans, events, ["v"]) for moment in (5, 12, 20, 27, 50, 80)]
    assert causes == [gaps.COVERED, "crash", "crash", "crash", "move", "other"]
    assert gaps.survey([5, 80, 101], spans, events, ["v"]) == {gaps.COVERED: 1, "other": 1}
    assert set(gaps.draw_moments(random.Random(1), [(0, 2), (7, 8)], 50)) == {0, 1, 7}
