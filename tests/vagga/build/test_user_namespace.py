"""Messages between vagga and its process in a user namespace."""

import pytest

from manor.vagga.build.user_namespace import run_in_user_namespace
from manor.vagga.id_ranges import maps_for

pytestmark = pytest.mark.system


@pytest.mark.parametrize("lines", [0, 12_000, 300_000])
def test_questions_answers_and_results_of_any_size_arrive_whole(lines):
    text = "some/path\n" * lines
    result = run_in_user_namespace(maps_for(("0",), ("0",)), lambda ask: [ask(text), ask("last")], str.upper)
    assert result == [text.upper(), "LAST"]
