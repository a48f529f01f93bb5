"""The subset of Go's text/template that alert labels and annotations use.

Supported: pipelines, variables, fields, `if`, `else`, `with`, `range`, comments and trim markers. A template compiles
to closures over a scope, which maps `.`, variable names and the `query` function to their values.
"""

from __future__ import annotations

import json
import re
from collections import ChainMap, deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, TypeAlias

from manor.cantal.alerting.template_functions import FUNCTIONS, to_text

OUTPUT_CHARACTERS_MAX: Final = 65_536
VARIABLES: Final = {
    "$labels": "Labels",
    "$value": "Value",
    "$externalLabels": "ExternalLabels",
    "$externalURL": "ExternalURL",
}

Scope: TypeAlias = ChainMap[str, Any]
Value: TypeAlias = Callable[[Scope], Any]
Block: TypeAlias = Callable[[Scope], Iterator[str]]

_OPEN = re.compile(r"\{\{(-\s)?")
_CLOSE = re.compile(r"\s+-\}\}\s*|\s*\}\}")
_TOKEN = re.compile(
    r"""\s*(/\*.*?\*/|"(?:\\.|[^"\\])*"|`[^`]*`|[-+]?\.?\d(?:[eE][-+]|[\w.])*|(?:\$\w*|\)|\.\w*)(?:\.\w+)*|\w+|:=|[(|,=])""",
    re.DOTALL,
)


class TemplateError(ValueError):
    """A template cannot be parsed or expanded."""


class Template:
    """A compiled template. Raises TemplateError."""

    def __init__(self, text: str) -> None:
        try:
            self._block, closing = _Parser(text).block({"$", *VARIABLES})
        except RecursionError:
            raise TemplateError("nested too deeply") from None
        if closing:
            raise TemplateError(f"unexpected `{closing}`")

    def expand(self, data: Mapping[str, Any], query: Callable[[str], list[dict[str, Any]]]) -> str:
        """Expand with `data` as dot. Like Prometheus, return an error as text, so that the alert still goes out."""
        scope = ChainMap(
            {name: data[field] for name, field in VARIABLES.items()}, {".": data, "$": data, "query": query}
        )
        parts, size = [], 0
        try:
            for part in self._block(scope):
                parts.append(part)
                if (size := size + len(part) + 1) > OUTPUT_CHARACTERS_MAX:
                    raise TemplateError("the output is too long")
        except (ValueError, TypeError, LookupError, AttributeError, ArithmeticError, OSError, RecursionError) as error:
            return f"<error expanding template: {error}>"
        return "".join(parts).encode(errors="replace").decode()  # a literal may hold a lone surrogate


def _tokens(text: str) -> Iterator[str]:
    """Yield literal text, then for each action its tokens, `}}` and the text that follows."""
    at = 0
    while opening := _OPEN.search(text, at):
        literal, at = text[at : opening.start()], opening.end()
        yield literal.rstrip() if opening[1] else literal
        while not (closing := _CLOSE.match(text, at)):
            token = _TOKEN.match(text, at)
            if token is None:
                raise TemplateError(f"unclosed action or unexpected text at {text[at : at + 20]!r}")
            yield token[1]
            at = token.end()
        yield "}}"
        at = closing.end()
    yield text[at:]


class _Parser:
    """Recursive descent. `known` is the set of variables in scope."""

    def __init__(self, text: str) -> None:
        self._tokens = deque(_tokens(text))

    def _accept(self, *tokens: str) -> str:
        return self._tokens.popleft() if self._tokens[0] in tokens else ""

    def _close(self) -> None:
        if not self._accept("}}"):
            raise TemplateError(f"unexpected `{self._tokens[0]}`")

    def block(self, known: set[str]) -> tuple[Block, str]:
        """Parse up to `else`, `end` or the end of the text, and return which of them it was."""
        parts, closing = [_printed(_constant(self._tokens.popleft()))], ""
        while self._tokens and not (closing := self._accept("else", "end")):
            if self._tokens[0].startswith("/*"):
                self._tokens.popleft()
            elif keyword := self._accept("if", "with", "range"):
                parts.append(self._control(keyword, set(known)))
            else:
                parts.append(self._statement(known))
            self._close()
            parts.append(_printed(_constant(self._tokens.popleft())))
        return (lambda scope: (text for part in parts for text in part(scope))), closing

    def _assignment(self, known: set[str]) -> tuple[list[str], bool, Value]:
        """Parse `$a, $b := pipeline`; return the variables, if any, whether they are new, and the value."""
        names, operator = [], ","
        while operator == "," and self._tokens[0].startswith("$") and self._tokens[1] in (",", ":=", "="):
            names.append(self._tokens.popleft())
            operator = self._tokens.popleft()
        if operator != ":=" and not known.issuperset(names):
            raise TemplateError(f"undefined variable `{names[0]}`")
        value = self._pipeline(known)
        known.update(names)
        return names, operator == ":=", value

    def _statement(self, known: set[str]) -> Block:
        names, is_new, value = self._assignment(known)

        def assign(scope: Scope) -> Iterator[str]:
            owner = scope if is_new else next((level for level in scope.maps if names[0] in level), scope)
            owner[names[0]] = value(scope)
            yield ""

        return assign if names else _printed(value)

    def _control(self, keyword: str, known: set[str]) -> Block:
        names, _, condition = self._assignment(known)
        self._close()
        body, closing = self.block(set(known))
        otherwise = _printed(_constant(""))
        if closing == "else" and (chained := self._accept("if", "with")):
            otherwise, closing = self._control(chained, known), "end"
        elif closing == "else":
            self._close()
            otherwise, closing = self.block(known)
        if closing != "end":
            raise TemplateError(f"`{keyword}` lacks its `end`")

        def run(outer: Scope) -> Iterator[str]:
            value = condition(outer)
            scope = outer.new_child(dict.fromkeys(names, value))
            if not value:
                yield from otherwise(scope)
            elif keyword == "range":
                for key, item in sorted(value.items()) if isinstance(value, Mapping) else enumerate(value):
                    yield from body(scope.new_child({".": item, **dict(zip(names[::-1], (item, key), strict=False))}))
            else:
                yield from body(scope.new_child({".": value}) if keyword == "with" else scope)

        return run

    def _pipeline(self, known: set[str]) -> Value:
        value = self._command(known, [])
        while self._accept("|"):
            value = self._command(known, [value])
        return value

    def _command(self, known: set[str], piped: list[Value]) -> Value:
        name = self._accept("query", "and", "or", *FUNCTIONS)
        arguments = []
        while self._tokens[0][0] not in "|)}":
            arguments.append(self._operand(known))
        if not name:
            if len(arguments) != 1 or piped:
                raise TemplateError("expected one value or a function call")
            return arguments[0]
        arguments += piped

        def call(scope: Scope) -> Any:
            values = (argument(scope) for argument in arguments)
            if name not in ("and", "or"):
                return (scope[name] if name == "query" else FUNCTIONS[name])(*values)
            value = None
            for value in values:
                if bool(value) == (name == "or"):
                    break
            return value

        return call

    def _operand(self, known: set[str]) -> Value:
        token = self._tokens.popleft()
        if token == "(":
            value, closing = self._pipeline(known), self._tokens.popleft()
            if not closing.startswith(")"):
                raise TemplateError("unclosed `(`")
            return _fields(value, closing)
        if re.match(r"\$|\.(?!\d)", token):
            variable = token.partition(".")[0] or "."
            if variable != "." and variable not in known:
                raise TemplateError(f"undefined variable `{variable}`")
            return _fields(lambda scope: scope[variable], token)
        if token == "externalURL":
            return lambda scope: scope["$externalURL"]
        try:
            if token[0] in "+-.0123456789":
                return _constant(int(token) if token.lstrip("+-").isdigit() else float(token))
            return _constant(token[1:-1] if token[0] == "`" else None if token == "nil" else json.loads(token))
        except ValueError:
            raise TemplateError(f"unknown function or invalid literal `{token[:40]}`") from None


def _constant(value: object) -> Value:
    return lambda _scope: value


def _printed(value: Value) -> Block:
    return lambda scope: iter((to_text(value(scope)),))


def _fields(base: Value, token: str) -> Value:
    """Look up the `.a.b` part of a token. Fields are map keys, never Python attributes."""
    names = [name for name in token.split(".")[1:] if name]
    return lambda scope: FUNCTIONS["index"](base(scope), *names)
