"""Which page the ingress probes, and whose fault it is if that does not respond."""

import pytest

from manor.model.ingress.hangs import HUNG, STALLED, HangDetector, Page
from manor.model.ingress.log_lines import parse_request

ROOT = Page("https", "shop.test", "/")


def serve(detector, path, *, times=10, seconds=0.01, method="GET", status=200, now=0.0):
    text = f'time ann "{method} https://shop.test{path}" ...'
    for _ in range(times):
        detector.record_request(parse_request(f"shop/web {status} {seconds}".encode(), text.encode()), now)


def probe_in_vain(detector, now):
    detector.suspect(detector.silent_page(Page("https", "shop.test", "/"), now), now)
    return [detector.record_unanswered_probe() for _ in range(2)]


@pytest.fixture
def detector():
    detector = HangDetector()
    detector.versions.record("v1", 0.0)
    serve(detector, "/orders")
    return detector


@pytest.mark.parametrize(
    ("options", "probed"),
    [({}, "/a"), *((options, "/orders") for options in ({"times": 9}, {"method": "POST"}, {"status": 404}))],
)
def test_the_shortest_prompt_page_is_probed(detector, options, probed):
    for number in range(100):
        serve(detector, f"/orders/{number}")
    serve(detector, "/a", **options)
    assert detector.silent_page(ROOT, 10.0).path == probed


def test_a_long_poll_is_not_probed_although_it_often_returns_at_once():
    detector = HangDetector()
    serve(detector, "/")
    serve(detector, "/", times=1, seconds=25.0)
    serve(detector, "/", times=3)
    assert detector.silent_page(ROOT, 10.0) is None


def test_a_hang_that_came_with_a_release_lasts_until_a_client_is_served(detector):
    detector.versions.record("v2", 100.0)
    assert probe_in_vain(detector, 105.0) == [None, HUNG]
    serve(detector, "/orders", times=1, now=130.0)
    assert detector.record_unanswered_probe() is None


def test_a_release_that_has_served_the_page_is_not_blamed(detector):
    detector.versions.record("v2", 100.0)
    serve(detector, "/orders", times=1, now=110.0)
    assert probe_in_vain(detector, 120.0) == [None, STALLED]


def test_nor_is_one_whose_predecessor_hung_until_it_was_stopped(detector):
    assert probe_in_vain(detector, 50.0) == [None, STALLED]
    detector.versions.record("v2", 100.0)
    detector.record_failed_probe()
    assert probe_in_vain(detector, 105.0) == [None, STALLED]


def test_nor_is_one_without_a_page_that_used_to_respond():
    detector = HangDetector()
    detector.versions.record("v1,v2", 0.0)
    assert probe_in_vain(detector, 5.0) == [None, STALLED]


def test_a_response_spares_the_service_for_a_minute_or_until_a_release(detector):
    detector.record_answered_probe(10.0)
    assert detector.silent_page(ROOT, 69.0) is None
    assert detector.silent_page(ROOT, 71.0).path == "/orders"
    detector.versions.record("v2", 20.0)
    assert detector.silent_page(ROOT, 21.0).path == "/orders"
