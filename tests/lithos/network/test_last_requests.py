"""Which connections hold up the stop of a paused service. The drain began 7 s ago, and it was closed 2 s ago."""

import pytest

from manor.kernel.tcp_diagnostics import TcpSocket
from manor.lithos.network.last_requests import handle_http, handle_persistent, handle_recent


def connection(received, sent, **fields):
    ages = {"received_age_s": received, "sent_age_s": sent, "ack_age_s": min(received, sent)}
    return TcpSocket(family=2, id=b"", port=80, bytes_received=1, bytes_sent=1, **ages)._replace(**fields)


@pytest.mark.parametrize(
    ("seen", "expected"),
    [
        pytest.param(connection(60.1, 60), "RESET", id="idle"),
        pytest.param(connection(0.2, 0.1), "RESET", id="between two requests"),
        pytest.param(connection(0.1, 0.1, ack_age_s=0.06), "RESET", id="answered within a tick"),
        pytest.param(connection(0.1, 0.1), "AWAIT", id="either may have spoken last"),
        pytest.param(connection(3, 4), "AWAIT", id="slow request"),
        pytest.param(connection(0.2, 0.1, is_busy=True), "AWAIT", id="unsent response"),
        pytest.param(connection(60, 3), "IGNORE", id="stream"),
    ],
)
def test_a_connection_that_outlasted_the_drain(seen, expected):
    assert handle_persistent(seen, draining_s=7, closed_s=2).name == expected


@pytest.mark.parametrize(
    ("seen", "expected"),
    [
        pytest.param(connection(3, 3, bytes_sent=0), "AWAIT AWAIT AWAIT", id="slow first request"),
        pytest.param(connection(3, 0.5), "AWAIT AWAIT AWAIT", id="download"),
        pytest.param(connection(3.1, 3), "IGNORE RESET AWAIT", id="silent"),
        pytest.param(connection(0.2, 0.1), "RESET RESET AWAIT", id="reused"),
    ],
)
def test_a_recent_connection_alone_in_a_pool_and_from_the_ingress(seen, expected):
    found = handle_recent(seen, 2, is_pooled=False), handle_recent(seen, 2, is_pooled=True), handle_http(seen, 2)
    assert [handling.name for handling in found] == expected.split()
