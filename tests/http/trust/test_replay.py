"""The replay window, compared with a plain set."""

from hypothesis import given
from hypothesis import strategies as st

from manor.http.trust.replay import SequenceWindow


@given(st.lists(st.integers(0, 30) | st.just(2**63)))
def test_each_recent_number_is_accepted_once(numbers):
    window, seen = SequenceWindow(8, highest=5), {5}
    for number in numbers:
        assert window.accept(number) == (number not in seen and number > max(seen) - 8)
        seen.add(number)
