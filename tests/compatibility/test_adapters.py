"""Released keywords, forms of arguments and members work in outside programs, and cost manor's own nothing."""

import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

import manor
from manor.compatibility import adapters
from manor.compatibility.changes import Changes, load
from manor.packaging.deb import LAUNCHER
from manor.packaging.sources import SHARE, entry_points
from tests.compatibility.tables import TABLES

SOURCE = """
import msgspec

def repeat(text, count=1):
    return text * count

class Counter:
    def __init__(self, count):
        self.count = count

    @classmethod
    def above(cls, count):
        return cls(count + 1)

class Limit(msgspec.Struct, frozen=True):
    count: int
"""


@pytest.fixture
def sample(monkeypatch):
    changes = Changes(
        keywords={"sample": {"n": "count"}},
        forms={f"sample:{name}": {"count": "int"} for name in ("repeat", "Counter", "Counter.above", "Limit")},
        members={"sample:Counter.doubled": "doubled"},
    )
    monkeypatch.setattr(adapters, "changes_of", lambda _: changes)
    monkeypatch.setattr(adapters, "load", {"int": int, "doubled": property(lambda self: 2 * self.count)}.get)
    module = ModuleType("manor.sample")
    exec(SOURCE, vars(module))
    adapters.adapt(module)
    return module


@pytest.mark.parametrize(
    ("call", "result"),
    [
        ("repeat('a', n=2)", "aa"),
        ("repeat('a', '3')", "aaa"),
        ("repeat(text='a', n='2')", "aa"),
        ("Counter(n='4').count", 4),
        ("Counter.above('4').count", 5),
        ("Counter(4).doubled", 8),
        ("Limit('7').count", 7),
    ],
)
def test_a_released_call_works_and_warns_at_its_own_line(sample, call, result):
    with pytest.warns(DeprecationWarning, match="manor.sample.* is deprecated") as caught:
        assert eval(compile(call, "caller.py", "eval"), dict(vars(sample))) == result
    assert {warning.filename for warning in caught} == {"caller.py"}


@pytest.mark.filterwarnings("error")
def test_a_current_call_does_not_warn(sample):
    assert (sample.repeat("a", count=2), sample.Counter.above(1).count, sample.Limit(3).count) == ("aa", 2, 3)


def test_every_entry_leads_to_something_current():
    """An entry that a later move has left behind would silently adapt nothing."""
    for table in TABLES:
        owners = [place.rpartition(".")[0] for place in table.members]
        for place in [
            *table.forms,
            *table.defaults,
            *table.dataclasses,
            *owners,
            *(scope for scope in table.keywords if ":" in scope),
        ]:
            assert load(place).__module__ == f"manor.{place.partition(':')[0]}", place
        for place, forms in table.forms.items():
            assert set(forms) <= set(parameters_of(load(place))), place
            assert all(callable(load(converter)) for converter in forms.values())
        assert all(hasattr(load(member), "__get__") for member in table.members.values())


def parameters_of(current):
    if hasattr(current, "__struct_fields__"):
        return current.__struct_fields__
    return (current.__init__ if isinstance(current, type) else current).__wrapped__.__code__.co_varnames


def test_every_command_is_known_as_an_own_program():
    assert set(manor._PROGRAMS.split()) == set(entry_points())
    assert {entry.partition(":")[2] for entry in entry_points().values()} <= set(manor._LAUNCHER_NAMES.split())


PIP_LAUNCHER = """
import re
import sys
from manor.cli import main
if __name__ == "__main__":
    sys.argv[0] = re.sub("[.]exe$", "", sys.argv[0])
    sys.exit(main())
"""


@pytest.mark.parametrize(
    ("script", "is_adapted"),
    [
        pytest.param(LAUNCHER.format(home="usr", module="manor.cli", function="main"), False, id="package"),
        pytest.param((SHARE / "packaging/vagga.in").read_text(), False, id="vagga"),
        pytest.param(PIP_LAUNCHER, False, id="pip"),
        pytest.param("from manor.cli import main\nimport json\nmain()", True, id="wrapper"),
        pytest.param("def main():\n    import manor.cli\nmain()", True, id="own main"),
    ],
)
def test_a_script_named_manor_is_adapted_unless_it_is_a_launcher(tmp_path, script, is_adapted):
    program = tmp_path / "manor"
    program.write_text(script)
    result = subprocess.run([sys.executable, "-v", program, "--version"], capture_output=True, text=True, check=True)
    assert ("import 'manor.compatibility.adapters'" in result.stderr) == is_adapted


@pytest.mark.parametrize(
    "program",
    [[Path(sys.executable).with_name("manor"), "deploy"], ["-Im", "manor.demo.main"]],
    ids=["command", "module"],
)
def test_an_own_program_does_not_load_the_compatibility_package(program):
    result = subprocess.run([sys.executable, "-v", *program, "--help"], capture_output=True, text=True, check=True)
    assert "import 'manor.config" in result.stderr
    assert "manor.compatibility" not in result.stderr


def test_a_users_code_in_an_own_program_gets_the_released_forms(tmp_path):
    program = tmp_path / "verwalter"
    program.write_text(
        "import dataclasses, manor\n"
        "manor._Loader.adapts = False\n"
        "from manor.compose.parser.loader import Selection\n"
        "print(dataclasses.is_dataclass(Selection))\n"
        "manor.admit_outside_code()\n"
        "print(dataclasses.is_dataclass(Selection))\n"
    )
    assert subprocess.check_output([sys.executable, program], text=True).split() == ["False", "True"]
