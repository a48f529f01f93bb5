"""Compose interpolation: only a one-line ValueError, bounded output, and escaping round-trips."""

from manor.deploy.compose.parser.interpolation import VALUE_LENGTH_MAX, interpolate
from tests.fuzz.mutations import pumped, texts

VARIABLES = {"SET": "$EMPTY", "EMPTY": "", "BIG": "x" * 100_000}
OPENINGS = [f"${{{name}{operator}" for name in ("SET", "EMPTY", "A") for operator in (":-", "-", ":+", "+", ":?", "?")]
TOKENS = [*OPENINGS, *"}}}}}}}}{$ \n", "$$", "${", "$A", "${SET}", "$BIG"]
CASES = texts(*TOKENS) | pumped(texts(*TOKENS))


def check(text):
    unset = []
    assert interpolate(text.replace("$", "$$"), VARIABLES, unset.append) == text
    assert interpolate("${A:-$B}", {"B": text}, unset.append) == text, "values are not expanded again"
    assert not unset
    for closed in (text, text + "}" * text.count("{")):
        try:
            assert len(interpolate(closed, VARIABLES, unset.append)) <= len(closed) + VALUE_LENGTH_MAX
        except ValueError as error:
            assert type(error) is ValueError and "\n" not in str(error)
    assert VARIABLES.keys().isdisjoint(unset)
