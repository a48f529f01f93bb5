"""Find the environment variables that an application reads. Its code is parsed, and never run."""

from __future__ import annotations

import ast
import re
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from manor.deploy.compose.git_files import tracked_files
from manor.deploy.compose.parser.dotenv import parse_env
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.compose.scaffold.application import Application, read_text, search
from manor.deploy.compose.stored_files import DOTENV

_EXAMPLES: Final = (".env.example", ".env.sample", ".env.template", ".env.dist", "env.example", "example.env")
_NAME: Final = r"[A-Z][A-Z0-9_]*"
_READS: Final = (
    rf"""(?:process\.env(?:\.|\[["'])|\b(?:env|[gG]et[eE]nv\w*|LookupEnv)\(["'])(?P<name>{_NAME})\b["'\]]*"""
    r"""(?: *(?:\|\||\?\?|,) *["'](?P<default>[^"'\n]*))?"""
)
_GO_TAGS: Final = rf'\benv(?:config)?:"(?P<name>{_NAME})(?P<options>[^`\n]*)'
_DESTRUCTURED: Final = r"\{([^{}]*)\} *= *process\.env\b(?!\.)"
_OPTIONAL_CALLS: Final = re.compile(r"(os\.)?(getenv|environ\.(get|setdefault))")
# These are the readers of django-environ, environs, python-decouple and Starlette.
_STRICT_CALLS: Final = re.compile(r"env(\.\w+)?|(decouple\.)?config")
_URL_CALLS: Final = ("env.db", "env.db_url", "dj_database_url.config")


class Variable(Struct, frozen=True):
    """A variable that is read at `at`, in the source line `line`. `example` is its value in a file of examples."""

    name: str
    at: str
    is_required: bool = False
    default: str = ""
    example: str = ""
    line: str = ""


def find_variables(root: Path, application: Application) -> dict[str, Variable]:
    """Return the variables by name. One is required only if no place reads it with a fallback."""
    found: dict[str, Variable] = {}
    for variable in _read_variables(application):
        first = found.setdefault(variable.name, variable)
        if re.fullmatch(_NAME, variable.name):
            is_required = first.is_required and variable.is_required
            found[variable.name] = replace(first, is_required=is_required, default=first.default or variable.default)
        else:
            del found[variable.name]
    places = dict.fromkeys((application.directory, ".") if application.sources else ())
    examples = [str(Path(place, name)) for place in places for name in _EXAMPLES]
    # A committed `.env` has examples too, while a private one is never read.
    examples += [DOTENV] if places and (root / DOTENV).is_file() and DOTENV in tracked_files(root) else []
    for file in examples:
        for name, value in parse_env(read_text(root / file), file, {}, Diagnostics()).items():
            if re.fullmatch(_NAME, name):
                found[str(name)] = replace(found.get(name, Variable(str(name), file)), example=str(value))
    return found


def _read_variables(application: Application) -> Iterator[Variable]:
    others = {path: text for path, text in application.sources.items() if not path.endswith(".py")}
    for at, match in search(others, _READS):
        yield Variable(match["name"], at, default=match["default"] or "")
    for at, match in search(others, _GO_TAGS):
        yield Variable(match["name"], at, is_required=bool(re.search(r'required(?!:"false)', match["options"])))
    for at, match in search(others, _DESTRUCTURED):
        yield from (Variable(name, at) for name in re.findall(rf"(?:^|,)\s*({_NAME})\b", match[1]))
    for path, text in application.sources.items():
        if path in others or not re.search("env|config|Settings", text):
            continue
        try:
            with warnings.catch_warnings(action="ignore"):
                tree = ast.parse(text)
        except (SyntaxError, ValueError, RecursionError):
            application.note("could not parse this file", "add the variables that it reads to web.env", path)
            continue
        lines = text.split("\n")
        for node, name, is_required, default in _python_reads(tree):
            line = lines[min(node.lineno, len(lines)) - 1]
            yield Variable(name, f"{path}:{node.lineno}", is_required, _literal(default), line=line)


def _python_reads(tree: ast.Module) -> Iterator[tuple[ast.expr | ast.stmt, str, bool, ast.expr | None]]:
    """Yield each read with the variable's name, whether an import fails without it, and its default."""
    pending: list[tuple[ast.AST, bool]] = [(tree, True)]
    for node, always_runs in pending:
        has_branches = isinstance(node, ast.If | ast.IfExp | ast.Try | ast.FunctionDef | ast.AsyncFunctionDef)
        pending += [(child, always_runs and not has_branches) for child in ast.iter_child_nodes(node)]
        match node:
            case ast.Subscript(value, ast.Constant(str(name)), ast.Load()) if _dotted(value).endswith("environ"):
                yield node, name, always_runs, None
            case ast.Call(function, arguments, keywords):
                called = _dotted(function)
                defaults = [*(one.value for one in keywords if one.arg == "default"), *arguments[1:]]
                name = _literal(arguments[0]) if arguments else "DATABASE_URL" if called in _URL_CALLS else ""
                if _OPTIONAL_CALLS.fullmatch(called) or called in _URL_CALLS:
                    yield node, name, False, next(iter(defaults), None)
                elif _STRICT_CALLS.fullmatch(called):
                    yield node, name, always_runs and not defaults, next(iter(defaults), None)
                elif called.endswith("Env"):
                    yield from ((node, one.arg, False, None) for one in keywords if one.arg)
            case ast.ClassDef(bases=bases) if any(_dotted(base).endswith("BaseSettings") for base in bases):
                yield from _settings_fields(node)


def _settings_fields(settings: ast.ClassDef) -> Iterator[tuple[ast.stmt, str, bool, ast.expr | None]]:
    """Yield the fields of a class of pydantic-settings."""
    prefix = "".join(re.findall(r"""env_prefix'?(?: ?=|:) ?'(\w+)""", ast.unparse(settings))[:1])
    for field in settings.body:
        if not isinstance(field, ast.AnnAssign) or re.match("model_config|ClassVar|_", _dotted(field.target)):
            continue
        name, default = prefix + _dotted(field.target), field.value
        if isinstance(default, ast.Call) and _dotted(default.func).endswith("Field"):
            options = {one.arg: one.value for one in default.keywords}
            name = _literal(options.get("validation_alias") or options.get("alias")) or name
            default = options.get("default") or options.get("default_factory") or next(iter(default.args), None)
        if "ClassVar" not in ast.unparse(field.annotation):
            yield field, name.upper(), default is None or _literal(default) == "Ellipsis", default


def _dotted(node: ast.expr) -> str:
    if isinstance(node, ast.Attribute):
        return f"{_dotted(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""


def _literal(node: ast.expr | None) -> str:
    if isinstance(node, ast.List):
        return ",".join(map(_literal, node.elts))
    return str(node.value) if isinstance(node, ast.Constant) and node.value is not None else ""
