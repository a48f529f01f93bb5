"""Every block of commands in the operations manual is run by a test on real nodes."""

import ast
from pathlib import Path

from tests.docs.procedures import parse_procedures, read_procedures

SYSTEM_TESTS = Path(__file__).parents[1] / "system"


def followed_headings():
    nodes = (node for file in SYSTEM_TESTS.glob("test_*.py") for node in ast.walk(ast.parse(file.read_text())))
    calls = (node for node in nodes if isinstance(node, ast.Call) and getattr(node.func, "attr", None) == "follow")
    return {call.args[0].value for call in calls if call.args and isinstance(call.args[0], ast.Constant)}


def test_each_procedure_is_followed_by_a_system_test():
    missing = read_procedures().keys() - followed_headings()
    assert not missing, f"run these with `Computer.follow` in tests/system/test_nodes.py: {sorted(missing)}"


def test_every_block_below_a_heading_belongs_to_its_procedure():
    text = "# A\n```sh\n# no heading\none\n```\n1. Then:\n   ```\n   two\n   ```\n"
    text += "## B\n## C\n```console\n$ three\nout\n```\n"
    assert parse_procedures(text) == {"A": ["# no heading", "one", "two"], "C": ["three"]}
