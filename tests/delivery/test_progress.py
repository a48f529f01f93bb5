"""The progress display on a terminal."""

from manor.delivery.progress import TerminalDisplay


def test_brackets_in_build_output_are_shown_as_text(capsys):
    display = TerminalDisplay()
    display.node("build", "[web] CMD [/bin/sh]")
    display.close()
    assert "[web] CMD [/bin/sh]" in capsys.readouterr().out
