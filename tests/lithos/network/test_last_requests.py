"""Which connections hold up the stop signal of a paused service."""

import pytest

from manor.kernel.tcp_diagnostics import TcpSocket
from manor.lithos.network.last_requests import is_awaited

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
