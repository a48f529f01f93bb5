"""Waiting for a node that is starting."""

from unittest import mock

import pytest

from manor.deploy.client.wait import Done, Waiting
from manor.deploy.provision.joining import SetupFailed, wait_on_node
from manor.http.client import NoConnection
from tests.deploy.client.clock import virtual_clock as virtual_clock


def test_a_node_that_does_not_respond_yet_is_awaited(virtual_clock):
    check = mock.Mock(side_effect=[NoConnection("refused"), Done(7)])
    assert wait_on_node(check, Waiting("verwalter", ["a"]), 10) == 7


def test_the_deadline_names_the_last_error(virtual_clock):
    check = mock.Mock(side_effect=NoConnection("refused"))
    with pytest.raises(SetupFailed, match="waiting for verwalter on a; refused; see its journal"):
        wait_on_node(check, Waiting("verwalter", ["a"], "see its journal"), 10)
