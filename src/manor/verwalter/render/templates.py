"""Sandboxed Jinja2 templates with resource limits; an undefined name is an error.

Lookups in the schedule are recorded, so that a role is rendered again only when their results change.
"""

from __future__ import annotations

import base64
import errno
import hashlib
import json
import os
import re
import shlex
import signal
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any, Final

import jinja2
import jinja2.compiler
import jinja2.nodes
import jinja2.sandbox
import yaml

from manor.verwalter.render.errors import BadTemplate
from manor.verwalter.render.protocol import answer_instances

SUFFIX: Final = ".j2"
FILES_MAX: Final = 10_000
TEMPLATE_BYTES_MAX: Final = 1 << 20
OUTPUT_BYTES_MAX: Final = 16 << 20
LOOP_STEPS_MAX: Final = 1_000_000
RENDER_S_MAX: Final = 10.0  # CPU time, so that a busy machine does not fail a template
POWER_BITS_MAX: Final = 4096


class LimitReached(Exception):
    pass


class _CountingGenerator(jinja2.compiler.CodeGenerator):
    """A code generator that makes every loop count its steps."""

    def visit_Template(self, node: jinja2.nodes.Template, frame: jinja2.compiler.Frame | None = None) -> None:
        for loop in list(node.find_all(jinja2.nodes.For)):
            loop.iter = jinja2.nodes.Filter(loop.iter, "counted by the sandbox", [], [], None, None)
        super().visit_Template(node, frame)


class _Environment(jinja2.sandbox.ImmutableSandboxedEnvironment):
    code_generator_class = _CountingGenerator
    intercepted_binops = frozenset({"*", "**"})

    def call_binop(self, context: Any, operator: str, left: Any, right: Any) -> Any:
        """Evaluate a product or power, unless its mere size would exhaust the machine."""
        if operator == "**":
            if isinstance(left, int) and isinstance(right, int) and left.bit_length() * right > POWER_BITS_MAX:
                raise LimitReached(f"a number of more than {POWER_BITS_MAX} bits")
        else:
            for sequence, times in ((left, right), (right, left)):
                if isinstance(times, int) and hasattr(sequence, "__len__") and len(sequence) * times > OUTPUT_BYTES_MAX:
                    raise LimitReached(f"a repetition to more than {OUTPUT_BYTES_MAX >> 20} Mi")
        return super().call_binop(context, operator, left, right)


class ScheduleLookups:
    """The templates' access to the schedule. `questions` records each lookup."""

    def __init__(
        self, instances: Mapping[str, Any], addresses: Mapping[str, str], full_schedule: Mapping[str, Any] | None
    ) -> None:
        self.questions: set[str] = set()
        self._addresses = addresses
        self._instances = instances
        self._full_schedule = full_schedule

    def instances(self, role: str, daemon: str) -> list[Any]:
        """Return a daemon's endpoints, possibly none: `instances("site", "web")`."""
        self.questions.add(f"instances {role} {daemon}")
        return answer_instances(self._instances, role, daemon)

    def address(self, name: str) -> str | None:
        """Return the address of `ROLE/DAEMON`, or None until it has run somewhere."""
        self.questions.add(f"address {name}")
        return self._addresses.get(name)

    @property
    def full_schedule(self) -> Mapping[str, Any]:
        self.questions.add("full_schedule")
        return self._full_schedule or {}


class _WithSchedule(jinja2.runtime.Context):
    """Looks `full_schedule` up only when a template names it."""

    def resolve_or_missing(self, key: str) -> Any:
        found = super().resolve_or_missing(key)
        return found.full_schedule if key == "full_schedule" and isinstance(found, ScheduleLookups) else found


class Templates:
    """The templates of one directory, all parsed on construction.

    Raises:
        BadTemplate: with the file and line.
    """

    def __init__(self, directory: Path, root: Path) -> None:
        self._directory = directory
        self._sources = dict(_read_sources(directory, root))
        self._steps = 0
        self._environment = _Environment(
            loader=jinja2.FunctionLoader(self._load),
            undefined=jinja2.StrictUndefined,
            autoescape=False,
            keep_trailing_newline=True,
            trim_blocks=True,
            lstrip_blocks=True,
            cache_size=-1,
        )
        self._environment.context_class = _WithSchedule
        self._environment.filters.update(FILTERS)
        self._environment.filters["counted by the sandbox"] = self._counted
        self._environment.globals["fail"] = fail
        for name in self._sources:
            self._get(name)

    def __contains__(self, name: str) -> bool:
        return name in self._sources

    def render(self, name: str, variables: Mapping[str, Any], asked: ScheduleLookups) -> str:
        """Render one template. Raises BadTemplate.

        Args:
            name: its path in the directory.
        """
        template = self._get(name)
        self._steps = 0
        size, pieces = 0, []
        try:
            with _processor_time_at_most(RENDER_S_MAX):
                for piece in template.generate({**variables, "full_schedule": asked, "instances": asked.instances}):
                    size += len(piece.encode())
                    if size > OUTPUT_BYTES_MAX:
                        raise LimitReached(f"more than {OUTPUT_BYTES_MAX >> 20} MiB of output")
                    pieces.append(piece)
        except jinja2.TemplateNotFound as error:
            raise BadTemplate(f"{self._place(error, name)}: there is no template `{error.name}` here") from error
        except Exception as error:  # a template can make Python raise anything
            text = str(error) or type(error).__name__
            raise BadTemplate(f"{self._place(error, name)}: {text}") from error
        return "".join(pieces)

    def _load(self, name: str) -> tuple[str, str, Callable[[], bool]] | None:
        if name not in self._sources:
            return None
        return self._sources[name], str(self._directory / name), lambda: True

    def _get(self, name: str) -> jinja2.Template:
        try:
            return self._environment.get_template(name)
        except jinja2.TemplateSyntaxError as error:
            raise BadTemplate(f"{self._directory / (error.name or name)}:{error.lineno}:1: {error.message}") from error
        except RecursionError as error:
            raise BadTemplate(f"{self._directory / name}:1:1: nested too deeply") from error

    def _counted(self, items: Iterable[Any]) -> Iterator[Any]:
        for item in items:
            self._steps += 1
            if self._steps > LOOP_STEPS_MAX:
                raise LimitReached(f"more than {LOOP_STEPS_MAX} steps in loops")
            yield item

    def _place(self, error: BaseException, name: str) -> str:
        """Locate an error by its innermost template frame. Columns are not available."""
        place = f"{self._directory / name}:1:1"
        known = {str(self._directory / source) for source in self._sources}
        trace = error.__traceback__
        while trace is not None:
            if trace.tb_frame.f_code.co_filename in known:
                place = f"{trace.tb_frame.f_code.co_filename}:{trace.tb_lineno}:1"
            trace = trace.tb_next
        return place


def _read_sources(directory: Path, root: Path) -> Iterator[tuple[str, str]]:
    for name in template_files(directory, root):
        if not name.endswith(SUFFIX):
            continue
        path = directory / name
        try:
            content = path.read_bytes()
            if len(content) > TEMPLATE_BYTES_MAX:
                raise BadTemplate(f"{path}:1:1: more than {TEMPLATE_BYTES_MAX >> 20} MiB; split it")
            yield name, content.decode()
        except OSError as error:
            raise BadTemplate(f"{path}:1:1: {error.strerror}") from error
        except UnicodeDecodeError as error:
            line = content[: error.start].count(b"\n") + 1
            raise BadTemplate(f"{path}:{line}:1: not UTF-8; save it as UTF-8") from error


def template_files(directory: Path, root: Path) -> list[str]:
    """List the paths below the directory in order, skipping hidden files, hidden directories and backups.

    Raises:
        BadTemplate: a link that leads out of `root`, or too many files.
    """
    inside = root.resolve()
    found = []
    for folder, folders, names in os.walk(directory):
        folders[:] = [name for name in folders if _counts(name)]
        for path in [Path(folder), *(Path(folder, name) for name in names if _counts(name))]:
            try:
                target, mode = Path(os.path.realpath(path, strict=True)), path.stat().st_mode
            except FileNotFoundError:
                target, mode = Path(os.path.realpath(path)), 0
            except OSError as error:
                cause = "a link to itself" if error.errno == errno.ELOOP else error.strerror
                raise BadTemplate(f"{path}: {cause}; put a file there") from error
            if not target.is_relative_to(inside):
                raise BadTemplate(f"{path}: a link that leads out of the templates, to {target}; put a copy here")
            if stat.S_ISREG(mode):
                found.append(path)
        if len(found) > FILES_MAX:
            raise BadTemplate(f"{directory}: more than {FILES_MAX} files; split it into several")
    return [str(path.relative_to(directory)) for path in sorted(found)]


def _counts(name: str) -> bool:
    return not name.startswith((".", "#")) and not name.endswith("~")


@contextmanager
def _processor_time_at_most(seconds: float) -> Iterator[None]:
    """Raise LimitReached in the middle of whatever takes longer. Only in a program's main thread."""

    def stop(_signal: int, _frame: FrameType | None) -> None:
        raise LimitReached(f"more than {seconds:g} s of work")

    before = signal.signal(signal.SIGVTALRM, stop)
    signal.setitimer(signal.ITIMER_VIRTUAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)


# Additional Jinja2 filters, mostly for escaping values in other languages.


class TemplateError(Exception):
    """An error raised by a template itself, or a value that is invalid where it is used."""


def fail(text: str) -> None:
    """Fail the rendering with a template's own message: `{{ fail("no node has a database") }}`."""
    raise TemplateError(text)


def _to_json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False, sort_keys=True, default=_refuse)


def _refuse(value: object) -> Any:
    str(value)  # an undefined name raises its own error here, which says more
    raise TypeError(f"{type(value).__name__} is not plain data")


def _to_yaml(value: object) -> str:
    """Format a value as YAML on one line, so that it fits after any key."""
    _to_json(value)  # refuses what is not plain data
    text = yaml.safe_dump(value, default_flow_style=True, allow_unicode=True, width=2**31)
    return text.removesuffix("\n").removesuffix("\n...")


def _nginx_quote(value: object) -> str:
    """Quote a value as one parameter of an nginx directive. nginx has no way to write a dollar sign before a name."""
    text = str(value)
    if re.search(r"[\n\0]|\$[A-Za-z0-9_{]", text):
        raise TemplateError(f"{text!r} cannot be written into nginx's configuration")
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _validate(value: object, regex: str) -> object:
    if not re.fullmatch(regex, str(value)):
        raise TemplateError(f"{value!r} does not match {regex!r}")
    return value


def _sorted_items(value: Mapping[Any, Any]) -> list[tuple[Any, Any]]:
    return sorted(value.items())


FILTERS: Final[Mapping[str, Callable[..., Any]]] = {
    "to_json": _to_json,
    "to_yaml": _to_yaml,
    "shell_quote": lambda value: shlex.quote(str(value)),
    "nginx_quote": _nginx_quote,
    "sha256": lambda value: hashlib.sha256(str(value).encode()).hexdigest(),
    "b64encode": lambda value: base64.b64encode(str(value).encode()).decode(),
    "validate": _validate,
    "sorted_items": _sorted_items,
}
