"""Fixtures of the browser tests."""

import os
import subprocess

import pytest

from manor.host.kernel import namespaces


@pytest.fixture
def own_network():
    """Move the test's thread, and so the servers and the browser that it starts, into a network with only loopback.

    Chromium aborts its requests whenever the interfaces change, as when another test boots a node.
    """
    if os.geteuid() != 0:
        yield
        return
    with open("/proc/thread-self/ns/net", "rb") as original:
        namespaces.unshare(namespaces.NEWNET)
        try:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            yield
        finally:
            namespaces.enter(original.fileno(), namespaces.NEWNET)
