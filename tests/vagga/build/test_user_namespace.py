"""Messages between vagga and its process in a user namespace."""

import os
import signal

import pytest

from manor.vagga.build.user_namespace import run_in_user_namespace
from manor.vagga.errors import PreparationError
from manor.vagga.id_ranges import maps_for

pytestmark = pytest.mark.system


@pytest.mark.parametrize("lines", [0, 12_000, 300_000])
def test_questions_answers_and_results_of_any_size_arrive_whole(lines):
    text = "some/path\n" * lines
    result = run_in_user_namespace(maps_for(("0",), ("0",)), lambda ask: [ask(text), ask("last")], str.upper)
    assert result == [text.upper(), "LAST"]


def test_a_builder_that_is_killed_while_it_waits_for_a_download_is_reported() -> None:
    def kill(pid):
        os.kill(pid, signal.SIGKILL)
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)

    with pytest.raises(PreparationError, match="a process that worked on the image was killed"):
        run_in_user_namespace(maps_for(("0",), ("0",)), lambda ask: ask(os.getpid()), kill)
