"""The progress display on a terminal."""

import os
import subprocess
import sys

from manor.deploy.client.spread import report_down
from manor.image_delivery.progress import LinesDisplay, QuietDisplay, TerminalDisplay


def test_brackets_in_build_output_are_shown_as_text(capsys):
    display = TerminalDisplay()
    display.node("build", "[web] CMD [/bin/sh]")
    display.close()
    assert "[web] CMD [/bin/sh]" in capsys.readouterr().out


def test_a_deployment_names_a_dead_node_once_for_all_its_images(capsys):
    display = QuietDisplay(LinesDisplay())
    for node in ("b", "b", "c", "b"):
        report_down(display, node)
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == ["b", "c"]


def test_no_text_is_taken_for_markup_while_a_terminal_shows_progress():
    program = """if True:
        import sys
        from manor.image_delivery.progress import TerminalDisplay
        sys.stderr.isatty = lambda: True
        display = TerminalDisplay()
        display.say("fe80::b:1 [/data]")
        print("Continue? [y/N]", end=" ", file=sys.stderr, flush=True)
    """
    environ = os.environ | {"FORCE_COLOR": "1", "TERM": "xterm"}
    output = subprocess.run([sys.executable, "-c", program], env=environ, capture_output=True, text=True).stdout
    assert "fe80::b:1 [/data]" in output
    assert "Continue? [y/N]" in output


def test_progress_stays_off_the_screen_until_a_question_is_answered():
    program = """if True:
        from manor.config.prompt import is_confirmed
        from manor.image_delivery.progress import TerminalDisplay
        display = TerminalDisplay()
        display.node("build", "ready")
        print("answer:", is_confirmed(display.say))
        display.node("node1", "sending")
        display.close()
    """
    environ = os.environ | {"FORCE_COLOR": "1", "TERM": "xterm"}
    done = subprocess.run([sys.executable, "-c", program], env=environ, input="y\n", capture_output=True, text=True)
    before, _, after = done.stdout.partition("Continue? [y/N]\n")
    assert "ready" in before and before.endswith("\x1b[?25h")  # the cursor is visible
    assert after.startswith("answer: True\n") and "sending" in after and "ready" not in after
