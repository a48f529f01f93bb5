"""Several requests on one connection. test_service.py has the server's side."""

import gc
import http.client
import socket
import sys

import pytest

from manor.http.pipelining import SharedSocket


def test_a_connection_that_is_lost_before_the_requests_gives_one_error_and_no_traceback(monkeypatch):
    printed = []
    monkeypatch.setattr(sys, "unraisablehook", printed.append)
    ours, theirs = socket.socketpair()
    theirs.close()
    with ours:
        exchange = SharedSocket(ours).exchange(http.client.HTTPConnection("node"))
        exchange.request("GET", "/v1/roles")
        with pytest.raises(http.client.RemoteDisconnected):
            exchange.getresponse()
    gc.collect()
    assert not printed
