"""The progress display on a terminal."""

from manor.client.spread import report_down
from manor.delivery.progress import LinesDisplay, QuietDisplay, TerminalDisplay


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
