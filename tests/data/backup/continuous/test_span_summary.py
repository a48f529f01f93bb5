"""A node publishes what the real repository can restore, without listing it at each upload."""

import time

import pytest
from msgspec.structs import replace

from manor.data.backup.continuous import increments, service, span_summary
from manor.data.backup.continuous.repository import list_continuous
from tests.data.backup.continuous.streamed import Streamed, pin_volume, turn_on
from tests.data.backup.test_methods import node  # noqa: F401
from tests.data.backup.test_node import KEY
from tests.lithos.conftest import guest, machine  # noqa: F401
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]


def spans_of(node):  # noqa: F811
    continuity = node.status(KEY).continuity
    return () if continuity is None else continuity.spans


def test_a_new_stream_closes_the_span_of_the_last(machine, node, request):  # noqa: F811
    database = Streamed(machine, node, request)
    database.start_service("from manor.data.backup.continuous import span_summary; span_summary._LISTINGS_APART_S = 0")
    (first,) = wait_until(lambda: spans_of(node) or None, "the first span", within_s=180, tolerate=NODE_ERRORS)
    assert (first.until, first.is_wal) == (None, True)
    database.query("insert into t values (1)")
    written_at = database.moment()
    database.wait_until_covered()
    assert spans_of(node) == (first,)

    database.next_generation()
    wait_until(
        lambda: [span.until for span in spans_of(node)][1:] == [None] or None,
        "the second span",
        within_s=180,
        tolerate=NODE_ERRORS,
    )
    closed, growing = spans_of(node)
    assert first.since == closed.since < written_at <= closed.until < growing.since


def test_increments_are_one_span_that_outlasts_a_restart_without_the_repository(node, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setattr(service, "FIRST_INCREMENT_AFTER_S", 0)
    monkeypatch.setattr(service, "_PUBLISH_EVERY_S", 0)
    monkeypatch.setattr(span_summary, "_LISTINGS_APART_S", 0)
    listings = tmp_path / "listings"
    back_up = increments.back_up_changes

    def counted_listing(restic):
        with listings.open("a") as file:
            file.write(".")
        return list_continuous(restic)

    monkeypatch.setattr(span_summary, "list_continuous", counted_listing)
    monkeypatch.setattr(increments, "back_up_changes", lambda *a, **k: replace(back_up(*a, **k), rest_s=0))
    pin_volume(node)
    turn_on(node)
    node.target(KEY).path.mkdir(parents=True, exist_ok=True)
    running = service.Service(node)

    def run_until(what, condition):
        wait_until(lambda: (running.tick() and condition()) or None, what, within_s=180, tolerate=NODE_ERRORS)

    def has_stored_a_write():
        (node.target(KEY).path / "file").write_text(str(time.time_ns()))
        written_at = time.time_ns() // 1_000_000
        run_until("an increment", lambda: node.status(KEY).continuity.protected_until > written_at)

    run_until("the span", lambda: spans_of(node))
    (span,) = spans_of(node)
    assert (span.until, span.is_wal) == (None, False)
    has_stored_a_write()
    count = len(listings.read_text())
    has_stored_a_write()
    assert (spans_of(node), len(listings.read_text())) == ((span,), count)

    protected_until = node.status(KEY).continuity.protected_until
    running._volumes[KEY].job.cancel()
    monkeypatch.setattr(service, "FIRST_INCREMENT_AFTER_S", 1000)
    monkeypatch.setattr(span_summary, "_RETRY_AFTER_S", 0)
    repository = tmp_path / node.config().repository.location
    repository.rename(tmp_path / "unmounted")
    running = service.Service(node)
    run_until("a failed listing", lambda: len(listings.read_text()) > count + 1)
    running._summary._job.cancel()
    assert spans_of(node) == (replace(span, until=protected_until),)
