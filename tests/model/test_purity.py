"""The model does no I/O, reads no clock, and hands out values that cannot be changed."""

import ast
from pathlib import Path

import msgspec
import pytest

import manor.model
from manor.model import reports, responses, role_state, schedule_parts

PURE_LIBRARIES = {
    *("__future__", "collections", "contextlib", "copy", "dataclasses", "datetime", "enum", "fnmatch", "fractions"),
    *("functools", "hashlib", "ipaddress", "itertools", "json", "math", "msgspec", "operator", "posixpath", "re"),
    *("shlex", "statistics", "string", "typing", "zlib", "graphlib", "croniter", "humanize.naturaldelta"),
    "re2",
    "random.Random",  # with a seed
    "zoneinfo",  # its database counts as a constant
}
# The parts of other packages that have only types and rules.
PURE_MODULES = (
    *(
        "manor.model",
        "manor.config.ports",
        "manor.config.display.format_size",
        "manor.config.findings.Finding",
        "manor.config.findings.Severity",
        "manor.config.findings.warning_line",
        "pathlib.PurePosixPath",
    ),
    *("manor.config.dialect", "manor.config.errors", "manor.config.units", "manor.config.loader.load"),
)
EFFECTS = {"open", "print", "input", "datetime.now", "datetime.utcnow", "date.today"}


def effects(source):
    """Yield the imports and calls that could do I/O or read a clock."""
    tree = ast.parse(source)
    tree.body = [node for node in tree.body if not ast.unparse(node).startswith("if TYPE_CHECKING:")]
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            package = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for name in (package + alias.name for alias in node.names):
                if not any(f"{name}.".startswith(f"{pure}.") for pure in (*PURE_LIBRARIES, *PURE_MODULES)):
                    yield name
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in EFFECTS:
            yield ast.unparse(node.func)


def test_the_model_does_no_io():
    files = sorted(Path(manor.model.__file__).parent.rglob("*.py"))
    assert len(files) > 50
    assert [f"{file.name}: {effect}" for file in files for effect in effects(file.read_text())] == []


def test_io_is_noticed():
    source = "import os, re\nfrom manor.config.loader import load, load_file\ndef f():\n    import time\n    open('x')"
    assert sorted(effects(source)) == ["manor.config.loader.load_file", "open", "os", "time"]


@pytest.mark.parametrize("module", [reports, responses, schedule_parts])
def test_structs_are_frozen(module):
    structs = [value for value in vars(module).values() if isinstance(value, msgspec.StructMeta)]
    mutable = [struct for struct in structs if not struct.__struct_config__.frozen]
    assert len(structs) > 5
    # The scheduler modifies its own copies of the two states.
    assert set(mutable) <= {msgspec.Struct, role_state.RoleState, role_state.ClusterState}
