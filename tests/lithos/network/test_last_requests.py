"""Which connections hold up the stop signal of a retiring instance."""

from types import SimpleNamespace

import pytest

from manor.host.kernel import process
from manor.host.kernel.tcp_diagnostics import TcpSocket
from manor.host.lithos_files.state import Drain
from manor.lithos.network.last_requests import LastRequests, Traffic, is_awaited, is_in_progress
from manor.lithos.network.streams import Stream

KINDS = {
    "persistent": {"is_persistent": True, "is_http": False},
    "recent": {"is_persistent": False, "is_http": False},
    "ingress": {"is_persistent": False, "is_http": True},
}


def connection(received, sent, **fields):
    ages = {"received_age_s": received, "sent_age_s": sent}
    return TcpSocket(family=2, id=b"", port=80, bytes_received=1, bytes_sent=1, **ages)._replace(**fields)


@pytest.mark.parametrize(
    ("closed_s", "seen", "awaited"),
    [
        pytest.param(4, connection(3, 4), "persistent recent ingress", id="slow request"),
        pytest.param(4, connection(4, 4, bytes_sent=0), "persistent recent ingress", id="slow first request"),
        pytest.param(4, connection(0.2, 0.1, is_busy=True), "persistent recent ingress", id="unsent response"),
        pytest.param(6, connection(7, 8), "recent ingress", id="long poll"),
        pytest.param(1, connection(0.6, 0.5), "recent ingress", id="gap in a response"),
        pytest.param(8, connection(9, 2), "recent ingress", id="download"),
        pytest.param(4, connection(4.1, 4), "ingress", id="silent"),
        pytest.param(4, connection(0.2, 0.1), "", id="reused"),
    ],
)
def test_which_kinds_of_connections_are_awaited(closed_s, seen, awaited):
    assert [kind for kind, flags in KINDS.items() if is_awaited(seen, closed_s, **flags)] == awaited.split()


@pytest.mark.parametrize(
    ("seen", "sent", "received", "awaited", "is_transfer"),
    [
        pytest.param(connection(21, 21, bytes_sent=0), 0, 0, "ingress overlap pause", False, id="first request"),
        pytest.param(connection(21, 22), 0, 0, "ingress overlap", False, id="later request, or a blocking read"),
        pytest.param(connection(22, 21), 0, 0, "ingress", False, id="silent"),
        pytest.param(connection(0.2, 0.1), 10**6, 10**6, "", False, id="session"),
        pytest.param(connection(21, 1), 400, 0, "ingress overlap pause", False, id="trickle"),
        pytest.param(connection(21, 1), 20_000, 0, "ingress overlap pause", True, id="download"),
        pytest.param(connection(21, 21, bytes_unsent=9), 0, 0, "ingress overlap pause", True, id="slow reader"),
        pytest.param(connection(1, 21), 0, 20_000, "ingress overlap pause", True, id="upload"),
        pytest.param(connection(1, 19), 900, 20_000, "ingress overlap pause", True, id="upload after a page"),
    ],
)
def test_which_connections_a_drain_awaits(seen, sent, received, awaited, is_transfer):
    traffic = Traffic(seen, drained_s=20, sent=sent, received=received)
    kinds = {"ingress": (True, False), "overlap": (False, True), "pause": (False, False)}
    found = [
        kind for kind, (http, overlaps) in kinds.items() if is_in_progress(traffic, is_http=http, overlaps=overlaps)
    ]
    assert (found, traffic.is_transfer) == (awaited.split(), is_transfer)


def test_a_request_after_the_end_of_events_is_no_stream_but_a_message_on_a_websocket_is():
    events, websocket = Stream(began_at=90, is_upgrade=False), Stream(began_at=90, is_upgrade=True)
    assert events.is_still_on(connection(10, 1), now=100)
    assert not events.is_still_on(connection(9, 1), now=100)
    assert websocket.is_still_on(connection(1, 2), now=100)


@pytest.mark.parametrize(
    ("is_stream", "age_s", "is_awaited_now"), [(False, 29, True), (False, 31, False), (True, 1, True), (True, 2, False)]
)
def test_a_request_gets_30_s_and_a_stream_2_s(monkeypatch, is_stream, age_s, is_awaited_now):
    seen = connection(age_s, age_s, id=bytes(48))
    streams = {seen.id.hex(): Stream(began_at=0, is_upgrade=True)} if is_stream else {}
    monkeypatch.setattr(process, "boottime", lambda: age_s)
    monkeypatch.setattr(LastRequests, "_connections", lambda _: [seen])
    monkeypatch.setattr(LastRequests, "_streams", lambda _: streams)
    record = SimpleNamespace(closed_at=None, kill_timeout=10)
    _, requests = LastRequests(record, Drain(since=0, request_ports=(80,))).survey((), overlaps=True)
    assert bool(requests) == is_awaited_now


@pytest.mark.parametrize(
    ("age_s", "seen", "holds_up_the_drain"),
    [
        pytest.param(8, connection(0.1, 8, bytes_received=800_000), True, id="upload"),
        pytest.param(8, connection(8, 0.1, bytes_sent=800_000), True, id="download"),
        pytest.param(8, connection(0.1, 7, bytes_sent=900, bytes_received=800_000), True, id="upload after a page"),
        pytest.param(8, connection(7, 0.1, bytes_sent=800_000, bytes_received=900), True, id="download after a page"),
        pytest.param(1, connection(1, 0.1, bytes_sent=800_000), False, id="short response"),
        pytest.param(4, connection(2, 2, bytes_sent=800_000, bytes_received=900), False, id="session"),
        pytest.param(8, connection(8, 7, bytes_sent=800_000), False, id="idle after a response"),
        pytest.param(8, connection(8, 8), False, id="long poll"),
    ],
)
def test_a_transfer_that_begins_during_a_drain_is_awaited(monkeypatch, age_s, seen, holds_up_the_drain):
    listings = iter([[], [connection(0, 0, id=bytes(48))], [seen._replace(id=bytes(48))], []])
    monkeypatch.setattr(LastRequests, "_connections", lambda _: next(listings))
    last_requests = LastRequests(SimpleNamespace(closed_at=None, kill_timeout=10), Drain(since=0, request_ports=(80,)))
    found = []
    for now in (20, 20 + age_s, 40):
        monkeypatch.setattr(process, "boottime", lambda now=now: now)
        last_requests.survey((), overlaps=False)
        found.append(last_requests.has_late_transfer)
    assert found == [False, holds_up_the_drain, False]
