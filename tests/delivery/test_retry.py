"""Which errors of an idempotent request are worth another attempt."""

import pytest

from manor.delivery.retry import retrying
from manor.http.client import Refused


def test_only_an_action_that_no_majority_has_stored_yet_is_sent_again():
    errors = [Refused("no round", 504, {}), Refused("no majority", 504, {"code": "unconfirmed"})]

    def send():
        raise errors.pop()

    with pytest.raises(Refused, match="no round"):
        retrying(send)
