"""What ends a wait."""

import pytest

from manor.cli.demo.wait import WaitTimeout, wait_until
from manor.config.errors import ManorError


@pytest.mark.parametrize("nothing", [None, False, [], (), {}, set()])
def test_finding_nothing_is_no_success(nothing):
    with pytest.raises(WaitTimeout, match="a ready instance"):
        wait_until("a ready instance", lambda: nothing, within_s=0)


@pytest.mark.parametrize("result", [True, 0, "", [0]])
def test_a_result_is_returned(result):
    assert wait_until("a response", lambda: result, within_s=0)[0] is result


def test_waiting_ends_with_the_last_reason():
    def never():
        raise ManorError("status 502")

    with pytest.raises(WaitTimeout, match="the site: not within 0 s; last error: status 502"):
        wait_until("the site", never, within_s=0.2)
