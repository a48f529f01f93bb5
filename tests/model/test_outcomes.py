"""Which server errors count as one client's repeats."""

from collections import Counter

import pytest

from manor.model.ingress.outcomes import OutcomeCounter


def count(counter, requests, version="v1", now=0.0, in_maintenance=()):
    """`requests` are as `CLIENT URL STATUS`."""
    heads, texts = [], []
    for client, url, status in map(str.split, requests):
        path, _, query = url.partition("?")
        heads.append(f"shop/web {status} 0.001 {query * status.startswith('5')}".encode())
        texts.append(f'2027-01-01T00:00:00+00:00 {client} "GET http://shop.test{path}" {status} 5 0.001 "a b"'.encode())
    found = counter.count(heads, texts, {"shop/web": version}, now, in_maintenance)
    return Counter({outcome: number for (_, outcome), number in found.items()})


@pytest.mark.parametrize(
    ("requests", "ok", "errors", "repeated"),
    [
        (["ann /boom 500", "ann / 200"] * 30, 30, 1, 29),
        ([f"ann /boom?{number} 500" for number in range(30)], 0, 1, 29),
        (["ann /?q=bad 500", "ann /?q=good 200"] * 30, 30, 1, 29),
        (["ann /cart 500", "bob /cart 200"] * 30, 30, 1, 29),
        (["ann / 500", "ann / 200"] * 30, 30, 30, 0),
        ([f"client{number} /boom 502" for number in range(30)], 0, 30, 0),
        (["ann / 200", "bob / 200", *["ann / 500", "bob / 500"] * 15], 2, 29, 1),
        (["ann / 500", "ann / 200", "bob / 200"] * 300, 600, 300, 0),
        (["ann /missing 404"] * 100, 100, 0, 0),
    ],
)
def test_repeats(requests, ok, errors, repeated):
    assert count(OutcomeCounter(), requests) == Counter(ok=ok, error=errors, repeated=repeated)


def test_the_end_of_the_update_does_not_turn_errors_into_repeats():
    counter = OutcomeCounter()
    count(counter, ["ann / 200"])
    count(counter, ["ann / 500"], "v1,v2", 1.0)
    assert count(counter, ["ann / 500"] * 9, "v2", 20.0) == Counter(error=9)


def test_a_url_that_broke_before_the_release_does_not():
    counter = OutcomeCounter()
    count(counter, ["ann / 200", "ann / 500"])
    assert count(counter, ["ann / 500"] * 9, "v2", 20.0) == Counter(repeated=9)


def test_a_url_that_breaks_with_a_release_counts_every_time():
    counter = OutcomeCounter()
    count(counter, ["ann / 200", "ann /cart 200"])
    assert count(counter, ["ann / 500"] * 9, "v2", 1.0) == Counter(error=9)
    count(counter, ["ann /cart 200"], "v2", 20.0)
    assert count(counter, ["ann /cart 500"] * 9, "v2", 21.0) == Counter(error=1, repeated=8)


def test_so_does_one_that_breaks_behind_the_maintenance_page():
    counter = OutcomeCounter()
    count(counter, ["ann / 200"])
    for version, now in (("v1", 1.0), ("v2", 300.0), ("v2", 400.0)):
        assert not count(counter, ["ann / 503"], version, now, {"shop/web"})
    assert count(counter, ["ann / 500"] * 9, "v2", 401.0) == Counter(error=9)


@pytest.mark.parametrize("status", ["503:refused", "502:closed", "504:timeout", "503:expired", "503:full"])
def test_no_error_of_the_ingress_counts_against_a_page(status):
    counter = OutcomeCounter()
    count(counter, ["ann / 200"])
    assert count(counter, [f"ann / {status}"] * 9, now=10.0) == Counter(error=1, repeated=8)
    assert count(counter, ["ann / 500"] * 9, "v2", 40.0) == Counter(error=9)


def test_a_release_that_refuses_connections_counts_every_time():
    counter = OutcomeCounter()
    count(counter, ["ann / 200"])
    assert count(counter, ["ann / 503:refused"] * 9, "v2", 1.0) == Counter(error=9)


@pytest.mark.parametrize("status", ["503:refused", "500"])
@pytest.mark.parametrize("rounds", [10, 510])
def test_each_page_that_has_worked_since_did_not_fail_before(status, rounds):
    counter = OutcomeCounter()
    count(counter, [f"ann / {status}", f"ann /cart {status}"])
    count(counter, ["ann / 200", "ann /cart 200"] * rounds, now=30.0)
    assert count(counter, ["ann /cart 500"] * 9, "v2", 60.0) == Counter(error=9)


@pytest.mark.parametrize(("first_label", "now"), [("v1", 600.0), ("v1,v2", 1.0)], ids=["a pause", "a new ingress"])
def test_a_release_is_blamed_also_after(first_label, now):
    counter = OutcomeCounter()
    count(counter, ["ann / 200"], first_label)
    assert count(counter, ["ann / 500"] * 9, "v2", now) == Counter(error=9)


@pytest.mark.parametrize("head", [b"shop/web 499 0.500", b"shop/web 200 28.000"])
def test_neither_giving_up_nor_a_late_response_of_the_old_release_clears_the_new_one(head):
    counter = OutcomeCounter()
    count(counter, ["ann / 200"])
    count(counter, ["ann / 500"], "v2", 5.0)
    counter.count([head], [b'time ann "GET http://shop.test/" ...'], {"shop/web": "v2"}, 30.0)
    assert count(counter, ["ann / 500"] * 9, "v2", 31.0) == Counter(error=9)


def test_nor_does_a_label_that_is_late_or_changes_again():
    counter = OutcomeCounter()
    count(counter, ["ann / 200", "ann / 500"])
    for now, label in ((10.0, "v2"), (40.0, "v1,v2"), (80.0, "v2")):
        assert count(counter, ["ann / 500"] * 9, label, now) == Counter(error=9)


def test_a_client_that_gave_up_waiting_was_not_served():
    found = OutcomeCounter().count([b"shop/web 499 2.001", b"shop/web 499 0.100"], [b"", b""], {}, 0.0)
    assert found == {("shop/web", "abandoned"): 1, ("shop/web", "ok"): 1}


def pages(client, status, numbers):
    return [f"{client} /page/{number} {status}" for number in numbers]


def test_one_visitor_on_pages_that_never_worked_is_one_error():
    counter = OutcomeCounter()
    count(counter, ["ann / 200"])
    found = Counter()
    for second, request in enumerate(pages("ann", 500, range(60))):
        found += count(counter, [request, "ann / 200"], "v2", second)
    assert found == Counter(ok=60, error=1, repeated=59)
    assert count(counter, ["bob /other 500"], "v2", 60.0) == Counter(error=1)
    assert count(counter, ["ann /later 500"], "v2", 200.0) == Counter(error=1)


def test_each_page_that_has_served_anyone_is_an_error():
    counter = OutcomeCounter()
    count(counter, pages("bob", 200, range(12)))
    assert count(counter, pages("ann", 500, range(12)), "v2", 100.0) == Counter(error=12)


def test_a_client_whose_new_pages_worked_until_the_release_counts_every_time():
    counter = OutcomeCounter()
    for request in pages("proxy", 200, range(30)):
        count(counter, [request])
    assert count(counter, pages("proxy", 500, range(30, 60)), "v2", 1.0) == Counter(error=30)
