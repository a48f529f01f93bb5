"""`.env` files: problems are single lines with a position, output is bounded, and quoting round-trips."""

import contextlib
import re

from hypothesis import strategies as st

from manor.config.errors import ConfigError
from manor.config.expansion import CHARACTERS_MAX
from manor.config.syntax_errors import decoded
from manor.deploy.compose.parser.dotenv import parse_env
from manor.deploy.compose.parser.model import Diagnostics
from tests.fuzz.interpolation import VARIABLES
from tests.fuzz.mutations import SPLICES, pumped, splice, texts

TEXT = texts(
    *"\n\r\t \"'\\#=$}A", "\nA=", '\nB="', "\nC: '", "export ", "\r\n", "\\0044", "\\0000", "\\n", "\\$", "$A$A",
    "$BIG", "${A:-", "${U?", '}"', "\nSET\n",
)  # fmt: skip
CASES = st.tuples(TEXT | pumped(TEXT), st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]), SPLICES)


def check(case):
    text, encoding, splices = case
    quoted = re.sub(r'["\\$]', r"\\\g<0>", text).replace("\r", "\\r")
    diagnostics = Diagnostics()
    assert parse_env(f'A="{quoted}"\nB=1\n', ".env", {}, diagnostics) == {"A": text, "B": "1"}
    assert diagnostics == Diagnostics()
    for content in (text, f'A="{text}"', decoded(splice(text.encode(encoding), splices), ".env")[0]):
        for raw in (False, True):
            diagnostics = Diagnostics()
            with contextlib.suppress(ConfigError):  # too many problems, or too large
                values = parse_env(content, ".env", VARIABLES, diagnostics, raw=raw)
                assert sum(map(len, values.values())) <= CHARACTERS_MAX
                assert all(re.fullmatch(r"[^=\s\0]+", name) for name in values)
            lines = 1 + content.count("\n") + content.count("\r")
            reported = [(problem.at, problem.text) for problem in diagnostics.errors]
            reported += [(finding.at, finding.message) for finding in (*diagnostics.hazards, *diagnostics.warnings)]
            assert all(1 <= at.line <= lines and "\n" not in message for at, message in reported)
