"""The PromQL syntax tree: parsing and serialising.

The `promql-parser` library does the parsing. Its tree is converted here and used nowhere else, because it does not
round-trip and accepts extensions to PromQL. Deep nesting overflows its stack, so operators and brackets are counted
first.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator
from datetime import timedelta
from enum import Enum
from functools import partial
from typing import Any, Final, TypeAlias

import msgspec
import promql_parser as parser

from manor.cantal.promql.error_position import locate

TEXT_BYTES_MAX: Final = 64 << 10
# Opening brackets count too, because 5,000 nested ones crash the parser's process.
OPERATORS_MAX: Final = 500
# A time up to this limit fits into 64 bits as milliseconds, even with an offset.
SECONDS_MAX: Final = 1 << 50
PATTERN_MEMORY_BYTES: Final = 8 << 20
NAME: Final = "__name__"

COMPARISONS: Final = frozenset({"==", "!=", "<", ">", "<=", ">="})
SETS: Final = frozenset({"and", "or", "unless"})
FUNCTIONS: Final = frozenset(
    """
    abs ceil floor round clamp clamp_min clamp_max sgn sqrt exp ln log2 log10 deg rad sin cos tan asin acos atan
    sinh cosh tanh asinh acosh atanh timestamp minute hour day_of_week day_of_month day_of_year days_in_month
    month year rate irate increase delta idelta deriv predict_linear changes resets avg_over_time min_over_time
    max_over_time sum_over_time count_over_time quantile_over_time stddev_over_time stdvar_over_time
    first_over_time last_over_time present_over_time absent_over_time absent scalar vector sort sort_desc time
    pi label_replace label_join histogram_quantile histogram_fraction histogram_count histogram_sum
    histogram_avg histogram_stddev histogram_stdvar
    """.split()  # noqa: SIM905
)
AGGREGATIONS: Final = frozenset(
    ("sum", "avg", "min", "max", "count", "group", "topk", "bottomk", "quantile", "stddev", "stdvar", "count_values")
)

_SKIPPED = re.compile(r"""#[^\n]*|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|`[^`]*`""", re.DOTALL)
_ESCAPE = re.compile(rb"\\(?:x([89a-f][0-9a-f])|([23][0-7]{2})|.)", re.DOTALL | re.IGNORECASE)
_COUNTED = re.compile(r"[-+*/%^=!<>({\[]|\b(?:and|or|unless|atan2)\b", re.IGNORECASE)
_MOMENT = re.compile(r"tv_sec: (-?\d+),\s+tv_nsec: (\d+)")


class BadQuery(ValueError):
    """The query is not valid PromQL."""


class Matching(Enum):
    """How a matcher compares."""

    EQUAL = "="
    UNEQUAL = "!="
    LIKE = "=~"
    UNLIKE = "!~"


class Matcher(msgspec.Struct, frozen=True):
    """`name="text"`. A label that is absent has the text ""."""

    name: str
    how: Matching
    text: str

    def test(self) -> Callable[[str], bool]:
        """Does a value match? Patterns match the whole value, in time linear in its length."""
        text = self.text
        if self.how is Matching.EQUAL:
            return lambda value: value == text
        if self.how is Matching.UNEQUAL:
            return lambda value: value != text
        pattern, wanted = compile_regex(text), self.how is Matching.LIKE
        return lambda value: (pattern.fullmatch(value) is not None) is wanted


class At(Enum):
    """The `@ start()` and `@ end()` modifiers."""

    START = "start()"
    END = "end()"


class Number(msgspec.Struct, frozen=True, tag=True):
    value: float


class Text(msgspec.Struct, frozen=True, tag=True):
    value: str


class Selector(msgspec.Struct, frozen=True, tag=True):
    """Series by their labels; with `range_ms` a window of their samples."""

    matchers: tuple[Matcher, ...]
    range_ms: int | None = None
    offset_ms: int = 0
    # A number is a time in milliseconds.
    at: At | int | None = None


class Subquery(msgspec.Struct, frozen=True, tag=True):
    inner: Expression
    range_ms: int
    step_ms: int | None = None
    offset_ms: int = 0
    at: At | int | None = None


class Call(msgspec.Struct, frozen=True, tag=True):
    function: str
    arguments: tuple[Expression, ...]


class Negation(msgspec.Struct, frozen=True, tag=True):
    inner: Expression


class Aggregation(msgspec.Struct, frozen=True, tag=True):
    operation: str
    inner: Expression
    labels: tuple[str, ...] = ()
    without: bool = False
    parameter: Expression | None = None


class Binary(msgspec.Struct, frozen=True, tag=True):
    """`LEFT OPERATOR [bool] [on|ignoring(LABELS)] [group_MANY(INCLUDED)] RIGHT`, where MANY is `left` or `right`."""

    operator: str
    left: Expression
    right: Expression
    as_bool: bool = False
    on: bool = False
    labels: tuple[str, ...] = ()
    many: str | None = None
    included: tuple[str, ...] = ()


Expression: TypeAlias = Number | Text | Selector | Subquery | Call | Negation | Aggregation | Binary


def compile_regex(pattern: str) -> Any:
    """The RE2 pattern. Raises BadQuery."""
    # This library is installed only on Linux.
    import re2

    options = re2.Options()
    options.log_errors = False
    options.dot_nl = True
    options.max_mem = PATTERN_MEMORY_BYTES
    try:
        return re2.compile(pattern, options)
    except re2.error as error:
        raise BadQuery(f"parse error: error parsing regexp: {_text_of(error)}: `{pattern}`") from error


def parse(text: str) -> Expression:
    """Parse a query. Raises BadQuery, with the line and column of the error."""
    if len(text.encode("utf-8", "surrogatepass")) > TEXT_BYTES_MAX:
        raise BadQuery(f"parse error: the query has more than {TEXT_BYTES_MAX} bytes")
    if len(_COUNTED.findall(_SKIPPED.sub("", text))) > OPERATORS_MAX:
        raise BadQuery(f"parse error: the query has more than {OPERATORS_MAX} operators and opening brackets")
    try:
        return _parse(text)
    except BadQuery as error:
        offset, token = locate(text, _is_valid)
        message = str(error)
        if token is not None:
            message = message.replace(
                "invalid promql query", f"unexpected {quoted(token[:40]) if token else 'end of input'}"
            )
        line, column = text.count("\n", 0, offset) + 1, offset - text.rfind("\n", 0, offset)
        raise BadQuery(f"{line}:{column}: {message}") from None


def prettify(text: str) -> str:
    """Format a query in Prometheus's style. Raises BadQuery."""
    meaning = _canonical(parse(text))
    pretty: str = parser.parse(_SKIPPED.sub(_with_letters, text)).prettify()
    # The library's output does not always round-trip, and a formatter must not change the query.
    return pretty if _is_valid(pretty) and _canonical(_parse(pretty)) == meaning else text.strip()


def _canonical(expression: Expression) -> str:
    def ordered(one: Expression) -> Expression:
        if isinstance(one, Selector):
            return msgspec.structs.replace(one, matchers=tuple(sorted(one.matchers, key=repr)))
        return map_children(one, ordered)

    return to_promql(ordered(expression))


def _is_valid(text: str) -> bool:
    try:
        _parse(text)
    except BadQuery:
        return False
    return True


def _parse(text: str) -> Expression:
    try:
        return _converted(parser.parse(_SKIPPED.sub(_with_letters, text)))
    except (BadQuery, KeyboardInterrupt, SystemExit):
        raise
    except BaseException as error:
        # A panic in the parser does not derive from Exception.
        raise BadQuery(f"parse error: {error}") from None


def _with_letters(found: re.Match[str]) -> str:
    """Decode UTF-8 byte escapes in a string literal, which the parser would read as one character per byte."""
    literal = found[0]
    if literal[0] not in "\"'" or "\\" not in literal:
        return literal

    def plain(escape: re.Match[bytes]) -> bytes:
        return bytes([int(escape[1] or escape[2], 16 if escape[1] else 8)]) if escape.lastindex else escape[0]

    try:
        return _ESCAPE.sub(plain, literal.encode()).decode()
    except UnicodeError:
        raise BadQuery(f"parse error: {literal} is not valid UTF-8") from None


def kind(expression: Expression) -> str:
    """`scalar`, `string`, `range vector` or `instant vector`, as Prometheus calls them."""
    if isinstance(expression, Number):
        return "scalar"
    if isinstance(expression, Text):
        return "string"
    if isinstance(expression, Subquery) or (isinstance(expression, Selector) and expression.range_ms is not None):
        return "range vector"
    if isinstance(expression, Call):
        return "scalar" if expression.function in ("time", "pi", "scalar") else "instant vector"
    if isinstance(expression, Negation):
        return kind(expression.inner)
    if isinstance(expression, Binary):
        return "scalar" if kind(expression.left) == kind(expression.right) == "scalar" else "instant vector"
    return "instant vector"


def children(expression: Expression) -> tuple[Expression, ...]:
    match expression:
        case Call():
            return expression.arguments
        case Negation() | Subquery():
            return (expression.inner,)
        case Aggregation():
            return (expression.inner,) if expression.parameter is None else (expression.parameter, expression.inner)
        case Binary():
            return (expression.left, expression.right)
    return ()


def resolve_at_modifiers(expression: Expression, start: int, end: int) -> Expression:
    """Replace `@ start()` and `@ end()` with timestamps in ms."""
    if isinstance(expression, Selector) and expression.at is None:
        return expression
    if isinstance(expression, Selector | Subquery) and isinstance(expression.at, At):
        expression = msgspec.structs.replace(expression, at=start if expression.at is At.START else end)
    return map_children(expression, partial(resolve_at_modifiers, start=start, end=end))


def map_children(expression: Expression, change: Callable[[Expression], Expression]) -> Expression:
    """Return the expression with `change` applied to each direct child."""
    match expression:
        case Call():
            return Call(expression.function, tuple(map(change, expression.arguments)))
        case Negation() | Subquery():
            return msgspec.structs.replace(expression, inner=change(expression.inner))
        case Aggregation():
            parameter = None if expression.parameter is None else change(expression.parameter)
            return msgspec.structs.replace(expression, inner=change(expression.inner), parameter=parameter)
        case Binary():
            return msgspec.structs.replace(expression, left=change(expression.left), right=change(expression.right))
    return expression


def selectors(expression: Expression) -> Iterator[Selector]:
    if isinstance(expression, Selector):
        yield expression
    for child in children(expression):
        yield from selectors(child)


# -- from the parser's tree --------------------------------------------------------------------------------------------


def _converted(tree: Any) -> Expression:
    match type(tree).__name__:
        case "ParenExpr":
            return _converted(tree.expr)
        case "NumberLiteral":
            return Number(tree.val)
        case "StringLiteral":
            return Text(tree.val)
        case "VectorSelector":
            return Selector(_matchers(tree), None, _ms(tree.offset), _at(tree))
        case "MatrixSelector":
            inner = tree.vector_selector
            return Selector(_matchers(inner), _ms(tree.range), _ms(inner.offset), _at(inner))
        case "SubqueryExpr":
            step = None if tree.step is None else _ms(tree.step)
            return Subquery(_converted(tree.expr), _ms(tree.range), step, _ms(tree.offset), _at(tree))
        case "UnaryExpr":
            return Negation(_converted(tree.expr))
        case "Call":
            return _call(tree)
        case "AggregateExpr":
            return _aggregation(tree)
        case "BinaryExpr":
            return _binary(tree)
    raise BadQuery(f"parse error: {type(tree).__name__} is not supported")


def _call(tree: Any) -> Expression:
    name = tree.func.name
    if name not in FUNCTIONS:
        raise BadQuery(f'parse error: function "{name}" is not enabled: Prometheus calls it experimental')
    arguments = tuple(map(_converted, tree.args))
    # The parser wrongly accepts infinity as the argument of this function.
    if name == "log10" and kind(arguments[0]) == "scalar":
        raise BadQuery("parse error: expected type vector in call to function 'log10', got scalar")
    return Call(name, arguments)


def _aggregation(tree: Any) -> Expression:
    name = str(tree.op)
    if name not in AGGREGATIONS:
        raise BadQuery(f"parse error: {name}() is experimental and not enabled")
    without = tree.modifier is not None and tree.modifier.type == parser.AggModifierType.Without
    labels = tuple(tree.modifier.labels) if tree.modifier is not None else ()
    parameter = None if tree.param is None else _converted(tree.param)
    return Aggregation(name, _converted(tree.expr), labels, without, parameter)


def _binary(tree: Any) -> Expression:
    modifier = tree.modifier
    plain = Binary(str(tree.op), _converted(tree.lhs), _converted(tree.rhs))
    if modifier is None:
        return plain
    fill = modifier.fill_values
    if fill is not None and (fill.lhs is not None or fill.rhs is not None):
        raise BadQuery("parse error: fill modifiers are experimental and not enabled")
    card, matching = modifier.card, modifier.matching
    many = {"ManyToOne": "left", "OneToMany": "right"}.get(str(card).rpartition(".")[2])
    return msgspec.structs.replace(
        plain,
        as_bool=modifier.return_bool,
        on=matching is not None and matching.type == parser.LabelModifierType.Include,
        labels=tuple(matching.labels) if matching is not None else (),
        many=many,
        included=tuple(modifier.group_labels or ()),
    )


def _matchers(tree: Any) -> tuple[Matcher, ...]:
    if tree.matchers.or_matchers:
        raise BadQuery('parse error: unexpected "or" in label matching, expected "," or "}"')
    how = {"Equal": Matching.EQUAL, "NotEqual": Matching.UNEQUAL, "Re": Matching.LIKE, "NotRe": Matching.UNLIKE}
    found = [Matcher(one.name, how[str(one.op).rpartition(".")[2]], one.value) for one in tree.matchers.matchers]
    for matcher in found:
        if matcher.how in (Matching.LIKE, Matching.UNLIKE):
            # RE2 is not installed on macOS, where only the parser checks the pattern.
            with contextlib.suppress(ModuleNotFoundError):
                compile_regex(matcher.text)
    named = (Matcher(NAME, Matching.EQUAL, tree.name),) if tree.name else ()
    return (*named, *found)


def _ms(length: timedelta | None) -> int:
    return 0 if length is None else length // timedelta(milliseconds=1)


def _at(tree: Any) -> At | int | None:
    if tree.at is None:
        return None
    if tree.at.type != parser.AtModifierType.At:
        return At.START if tree.at.type == parser.AtModifierType.Start else At.END
    # `tree.at.at` panics if it is before 1970. The tree as a text ends with its own moment, those inside come before.
    seconds, nanoseconds = _MOMENT.findall(repr(tree))[-1]
    if abs(int(seconds)) > SECONDS_MAX:
        raise BadQuery(f"parse error: timestamp out of bounds for @ modifier: {seconds}")
    return int(seconds) * 1000 + round(int(nanoseconds) / 1_000_000)


def _text_of(error: Exception) -> str:
    text = error.args[0] if error.args else error
    return text.decode("utf-8", "replace") if isinstance(text, bytes) else str(text)


# -- and back to a text ------------------------------------------------------------------------------------------------


def to_promql(expression: Expression) -> str:
    """Serialise an expression, fully parenthesised."""
    match expression:
        case Number(value):
            return {"inf": "Inf", "-inf": "(-Inf)", "nan": "NaN"}.get(repr(value), repr(value))
        case Text(value):
            return quoted(value)
        case Selector():
            matchers = ",".join(f"{quoted(m.name)}{m.how.value}{quoted(m.text)}" for m in expression.matchers)
            window = "" if expression.range_ms is None else f"[{expression.range_ms}ms]"
            return f"{{{matchers}}}{window}{_moved(expression)}"
        case Subquery():
            step = "" if expression.step_ms is None else f"{expression.step_ms}ms"
            return f"({to_promql(expression.inner)})[{expression.range_ms}ms:{step}]{_moved(expression)}"
        case Negation(inner):
            return f"(-{to_promql(inner)})"
        case Call(function, arguments):
            return f"{function}({', '.join(map(to_promql, arguments))})"
        case Aggregation():
            names = ",".join(map(quoted, expression.labels))
            by = f" {'without' if expression.without else 'by'} ({names}) "
            return f"{expression.operation}{by}({', '.join(map(to_promql, children(expression)))})"
        case Binary():
            return f"({to_promql(expression.left)} {_operator(expression)} {to_promql(expression.right)})"


def _operator(binary: Binary) -> str:
    words = [binary.operator, *(["bool"] if binary.as_bool else [])]
    if binary.on or binary.labels or binary.many:
        words.append(f"{'on' if binary.on else 'ignoring'}({','.join(map(quoted, binary.labels))})")
    if binary.many:
        words.append(f"group_{binary.many}({','.join(map(quoted, binary.included))})")
    return " ".join(words)


def _moved(expression: Selector | Subquery) -> str:
    at = expression.at
    moment = "" if at is None else f" @ {at.value if isinstance(at, At) else f'{at / 1000:.3f}'}"
    return moment + (f" offset {expression.offset_ms}ms" if expression.offset_ms else "")


def quoted(text: str) -> str:
    """As a string literal."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
    return f'"{escaped}"'
