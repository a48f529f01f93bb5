"""Which errors of an idempotent request are worth another attempt."""

import pytest

from manor.delivery.retry import RESTART_WITHIN_S, retrying
from manor.http.client import Refused


def test_only_an_action_that_no_majority_has_stored_yet_is_sent_again():
    errors = [Refused("no round", 504, {}), Refused("no majority", 504, {"code": "unconfirmed"})]

    def send():
        raise errors.pop()

    with pytest.raises(Refused, match="no round"):
        retrying(send)


def test_a_cluster_that_stays_without_a_leader_does_not_hide_that_the_action_was_applied():
    errors = [Refused("not the leader", 503, {}), Refused("it may not last", 504, {"code": "unconfirmed"})]

    def send():
        raise errors.pop() if len(errors) > 1 else errors[0]

    with pytest.raises(Refused, match="it may not last"):
        retrying(send, extra_s=1 - RESTART_WITHIN_S)
