"""A call that a released function, method or struct accepted is still accepted, with the same meaning."""

import ast
import dataclasses
import inspect
import io
import subprocess
import tarfile
from importlib import import_module
from unittest import mock

import msgspec
import pytest

from manor.compose.parser.loader import Selection
from manor.packaging.sources import SHARE
from tests.system.releases import FIFTH, FIRST, FOURTH, LAST, SECOND, SIXTH, THIRD, require

FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


def released_modules(commit):
    require(commit)
    archive = subprocess.run(["git", "-C", SHARE, "archive", f"{commit}:src"], capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        for file in files:
            name = file.name.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
            if file.name.endswith(".py") and "._" not in name:
                yield name, ast.parse(files.extractfile(file).read())


def signature_of(current):
    """msgspec evaluates a struct's annotations, which may name a type that only the type checker imports."""
    try:
        return inspect.signature(current)
    except NameError as error:
        with mock.patch.object(import_module(current.__module__), error.name, object, create=True):
            return signature_of(current)


def call_problem(current, ordered, required, keywords=(), unnamed=0):
    """Why `current` would misread a released call. Callers could not name the first `unnamed` arguments."""
    signature = signature_of(current)
    renames = getattr(current.__init__ if inspect.isclass(current) else current, "renamed_keywords", {})
    ordered, required, keywords = (
        [renames.get(name, name) for name in names] for names in (ordered, required, keywords)
    )
    try:
        signature.bind(
            *(name for name in ordered if name in required), **{name: name for name in keywords if name in required}
        )
        bound = signature.bind(*ordered, **{name: name for name in keywords}).arguments
    except TypeError as error:
        return str(error)
    for now, then in bound.items():
        if then in ordered[unnamed:] and then != now and not then.startswith("_"):
            return f"{then} became {now}"
    return None


def function_problem(released, current, is_method=False):
    given = released.args
    ordered = [argument.arg for argument in given.posonlyargs + given.args]
    defaults = {argument.arg: default for argument, default in zip(given.kwonlyargs, given.kw_defaults, strict=True)}
    required = ordered[: len(ordered) - len(given.defaults)] + [name for name in defaults if defaults[name] is None]
    decorators = {ast.unparse(decorator) for decorator in released.decorator_list}
    if "overload" in decorators or (decorators and not callable(current)):  # a property
        return None
    kinds = {parameter.kind for parameter in signature_of(current).parameters.values()}
    for rest, kind in ((given.vararg, inspect.Parameter.VAR_POSITIONAL), (given.kwarg, inspect.Parameter.VAR_KEYWORD)):
        if rest and kind not in kinds:
            return f"takes no arbitrary {rest.arg} any more"
    if "classmethod" in decorators:
        return call_problem(current, ordered[1:], required, defaults)
    return call_problem(current, ordered, required, defaults, unnamed=max(len(given.posonlyargs), is_method))


def constructor_problem(released, current):
    """For structs, dataclasses and named tuples that inherit no fields."""
    heading = " ".join(map(ast.unparse, released.bases + released.keywords + released.decorator_list))
    bases = {ast.unparse(base).rpartition(".")[2] for base in released.bases}
    if not (bases <= {"Struct", "NamedTuple"} and (bases or "dataclass" in heading)):
        return None
    if "dataclass" in heading and not dataclasses.is_dataclass(current):
        return "is no dataclass any more"
    fields = {
        line.target.id: ast.unparse(line.value) if line.value else None
        for line in released.body
        if isinstance(line, ast.AnnAssign) and "ClassVar" not in ast.unparse(line.annotation)
    }
    names = [name for name, default in fields.items() if name[0] != "_" and "init=False" not in (default or "")]
    required = [name for name in names if is_required(fields[name])]
    keywords = [name for name in names if "kw_only=True" in f"{heading} {fields[name]}"]
    return call_problem(current, [name for name in names if name not in keywords], required, keywords)


def is_required(default):
    return default is None or ("field(" in default and "default" not in default)


def problems(module, released):
    for definition in released.body:
        if not isinstance(definition, (*FUNCTIONS, ast.ClassDef)) or definition.name.startswith("_"):
            continue
        current = getattr(module, definition.name)
        if isinstance(definition, FUNCTIONS):
            yield definition.name, function_problem(definition, current)
            continue
        yield definition.name, constructor_problem(definition, current)
        for method in definition.body:
            if isinstance(method, FUNCTIONS) and (method.name == "__init__" or not method.name.startswith("_")):
                is_property = any(ast.unparse(decorator).endswith("property") for decorator in method.decorator_list)
                if is_property and method.name in getattr(current, "__dataclass_fields__", ()):
                    continue
                found = getattr(current, method.name, None)
                problem = "is gone" if found is None else function_problem(method, found, is_method=True)
                yield f"{definition.name}.{method.name}", problem


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("commit", [FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH, LAST])
def test_released_calls_are_still_accepted(commit):
    checked = [
        (f"{name}:{definition}", problem)
        for name, released in released_modules(commit)
        for definition, problem in problems(import_module(name), released)
    ]
    assert len(checked) > 1000
    assert [f"{place}: {problem}" for place, problem in checked if problem] == []


@pytest.mark.parametrize(
    ("current", "problem"),
    [
        (lambda path, mode=0, extra=0, *, force=False: None, None),
        (lambda path, mode, *, force=False: None, "missing a required argument: 'mode'"),
        (lambda path, extra=0, mode=0, *, force=False: None, "mode became extra"),
        (lambda path, mode=0: None, "got an unexpected keyword argument 'force'"),
    ],
)
def test_a_changed_signature_is_noticed(current, problem):
    released = ast.parse("def write(path, mode=0, *, force=False): ...").body[0]
    assert function_problem(released, current) == problem


def test_lost_variadic_parameters_are_noticed():
    released = ast.parse("def send(*keys, **fields): ...").body[0]
    assert function_problem(released, lambda *keys, node="": None) == "takes no arbitrary fields any more"
    assert function_problem(released, lambda key="", **fields: None) == "takes no arbitrary keys any more"


def test_a_struct_that_was_a_dataclass_works_as_one():
    selection = Selection(profiles=("a",))
    assert isinstance(selection, msgspec.Struct)
    assert dataclasses.replace(selection, profiles=("b",)) == Selection(profiles=("b",))
    assert dataclasses.asdict(selection)["profiles"] == ("a",)
