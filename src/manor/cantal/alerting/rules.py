"""Load and validate Prometheus rule files, with the checks of `promtool check rules`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Annotated, Final

import msgspec

from manor.cantal.promql.syntax import NAME, BadQuery, Expression, Selector, Subquery, children, kind, parse
from manor.config.dialect import CANTAL
from manor.config.findings import warning_text
from manor.config.units import Check, Parse, Pattern, Range, format_duration

DEFAULT_INTERVAL_S: Final = 15.0
_UNITS: Final = {"y": 365 * 86_400, "w": 7 * 86_400, "d": 86_400, "h": 3600, "m": 60, "s": 1, "ms": 0.001}
_DURATION = re.compile("".join(rf"(?:([0-9]{{1,9}}){unit})?" for unit in _UNITS))

Problems = Iterable[tuple[tuple[str | int, ...], str]]


def _parse_duration(text: str) -> float:
    found = _DURATION.fullmatch("0s" if text == "0" else text)
    if not text or found is None:
        raise ValueError(f'not a Prometheus duration: "{text[:40]}"; write one like `90s` or `1h30m`')
    return sum(float(count) * size for count, size in zip(found.groups("0"), _UNITS.values(), strict=True))


def _expression_problem(text: str) -> str | None:
    try:
        result = kind(parse(text))
    except BadQuery as error:
        return f"could not parse expression: {error}"
    return None if result in ("instant vector", "scalar") else f"the result is a {result}; use an instant vector"


RuleDuration = Annotated[float, Parse(_parse_duration)]
LabelName = Annotated[
    str, Pattern(rf"(?!{NAME}$)[a-zA-Z_][a-zA-Z0-9_]*", "use a label name of letters, digits and `_`")
]
Texts = dict[LabelName, str | None]  # like Prometheus, take a missing value as empty
MetricName = Annotated[str, Pattern(r"[a-zA-Z_:][a-zA-Z0-9_:]*", "use a metric name of letters, digits, `_` and `:`")]


class Rule(msgspec.Struct, frozen=True, kw_only=True):
    """An alerting rule or a recording rule."""

    alert: str = ""
    record: MetricName = ""
    expr: Annotated[str, Check(_expression_problem)]
    for_s: RuleDuration = msgspec.field(default=0.0, name="for")
    keep_firing_for: RuleDuration = 0.0
    labels: Texts = {}
    annotations: Texts = {}

    @property
    def name(self) -> str:
        return self.alert or self.record

    def __problems__(self) -> Problems:
        if bool(self.alert) == bool(self.record):
            yield (), "a rule needs exactly one of `alert` and `record`"
        elif self.record:
            fields = {"for": self.for_s, "keep_firing_for": self.keep_firing_for, "annotations": self.annotations}
            yield from (((name,), "not allowed in a recording rule; remove it") for name in fields if fields[name])
        else:
            yield from _template_problems("labels", self.labels)
            yield from _template_problems("annotations", self.annotations)


def _template_problems(field: str, texts: Texts) -> Problems:
    from manor.cantal.alerting.templates import Template, TemplateError  # agents without rules never load it

    for name, text in texts.items():
        try:
            Template(text or "")
        except TemplateError as error:
            yield (field, name), f"invalid template: {error}"


class RuleGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Rules that are evaluated in order, at one interval."""

    name: Annotated[str, Pattern(r"(?s).+", "give the group a name")]
    interval: RuleDuration = DEFAULT_INTERVAL_S
    query_offset: RuleDuration = 0.0
    limit: Annotated[int, Range(0)] = 0
    labels: Texts = {}
    rules: tuple[Rule, ...] = ()

    @property
    def interval_s(self) -> float:
        return max(1.0, self.interval or DEFAULT_INTERVAL_S)

    def __problems__(self) -> Problems:
        return _template_problems("labels", self.labels)


class RuleFile(msgspec.Struct, frozen=True, kw_only=True):
    groups: tuple[RuleGroup, ...] = ()

    def __problems__(self) -> Problems:
        first: dict[str, int] = {}
        for index, group in enumerate(self.groups):
            if first.setdefault(group.name, index) != index:
                yield ("groups", index, "name"), f"the group name `{group.name}` is repeated; rename one"


def load_rules(path: Path, keep_history_ms: int) -> tuple[RuleFile, list[str]]:
    """Return a file's rules, and warnings for those that need more history than is kept. Raises ConfigError."""
    from manor.config.loader import load_file

    document, warnings = load_file(path, RuleFile, CANTAL), []
    for group_index, group in enumerate(document.value.groups):
        for index, rule in enumerate(group.rules):
            needed_s = _history_ms(parse(rule.expr)) / 1000 + group.query_offset
            if needed_s > keep_history_ms / 1000:
                needed, kept = format_duration(needed_s), format_duration(keep_history_ms / 1000)
                text = f"`{rule.name}` needs {needed} of history, but {kept} is kept"
                at = document.at("groups", group_index, "rules", index, "expr")
                warnings.append(warning_text(text, "shorten its range or raise `--keep-history`", at=at))
    return document.value, warnings


@cache
def builtin_groups() -> tuple[RuleGroup, ...]:
    from manor.config.loader import load_file

    return load_file(Path(__file__).with_name("builtin_rules.yaml"), RuleFile, CANTAL).value.groups


def _history_ms(expression: Expression) -> int:
    own = (expression.range_ms or 0) + expression.offset_ms if isinstance(expression, Selector | Subquery) else 0
    return own + max(map(_history_ms, children(expression)), default=0)
