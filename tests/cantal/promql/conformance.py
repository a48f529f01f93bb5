"""Prometheus's own test files against our engine: `make conformance DATA=DIR`.

    python -m tests.cantal.promql.conformance DIR [-v]

A file is a list of commands: `load` adds samples, `clear` forgets them, `eval` asks and says what is to come. Cases
about native histograms and about what Prometheus calls experimental are left out.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from manor.cantal.promql.arrays import STALE_BITS, Floats, Labels, Mask, Samples, Times, Vector
from manor.cantal.promql.diagnostics import QueryFailed
from manor.cantal.promql.engine import Evaluation, QueryResult, Steps
from manor.cantal.promql.syntax import BadQuery, Expression, Matcher, Selector, Text, kind, parse, selectors
from manor.config.units import parse_duration

LOOK_BACK_MS = 300_000
SUBQUERY_STEP_MS = 60_000
LEFT_OUT = frozenset(
    """
    duration_expression extended_vectors fill-modifier info limit native_histograms start_timestamps
    type_and_unit
    """.split()  # noqa: SIM905
)
STALE = np.uint64(STALE_BITS).view(np.float64)

_SERIES = re.compile(r"""((?:[^\s{"]+)?(?:\{(?:"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|`[^`]*`|[^}"'`])*\})?)\s*(.*)""")
_NUMBER = r"[-+]?(?:\d+\.?\d*(?:e[-+]?\d+)?|\.\d+(?:e[-+]?\d+)?|0x[0-9a-f]+|inf|nan)"
_RUN = re.compile(rf"({_NUMBER})(?:([-+]{_NUMBER}|[-+]\d[^x]*))?x(\d+)", re.I)
_COMMENT = re.compile(r"""((?:"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|`[^`]*`|[^"'`#])*)#.*""")
_PLACE = re.compile(r"\s*\(\d+:\d+\)")
_EVAL = re.compile(
    r"eval(?P<old>_fail|_warn|_info|_ordered)?\s+(?:instant\s+at\s+(?P<at>\S+)|"
    r"range\s+from\s+(?P<start>\S+)\s+to\s+(?P<end>\S+)\s+step\s+(?P<step>\S+))\s+(?P<query>.*)"
)


@dataclass
class Memory:
    """Samples of a test; a source for the engine."""

    series: dict[Labels, dict[int, float]] = field(default_factory=dict)
    native: list[Labels] = field(default_factory=list)  # series of native histograms, which we do not keep

    def select(self, matchers: Sequence[Matcher], _back_ms: int | None, _first: int, _last: int) -> Chosen:
        labels = [one for one in self.series if is_meant(one, matchers)]
        return Chosen(labels, [self.series[one] for one in labels])


@dataclass
class Chosen:
    labels: list[Labels]
    points: list[dict[int, float]]

    @property
    def patience(self) -> Times:
        return np.full(len(self.labels), LOOK_BACK_MS, np.int64)

    def blocks(self) -> Iterator[tuple[slice, Samples]]:
        times = np.array(sorted({time for points in self.points for time in points}), np.int64)
        values: Floats = np.zeros((len(self.points), len(times)))
        present: Mask = np.zeros(values.shape, bool)
        for row, points in enumerate(self.points):
            places = np.searchsorted(times, list(points))
            values[row, places] = list(points.values())
            present[row, places] = True
        if len(times):
            yield slice(None), Samples(times, values, None if present.all() else present)


def is_meant(labels: Labels, matchers: Sequence[Matcher]) -> bool:
    pairs = dict(labels)
    return all(matcher.test()(pairs.get(matcher.name, "")) for matcher in matchers)


@dataclass
class Case:
    """One `eval`."""

    where: str
    query: str
    steps: Steps
    instant: bool
    expected: list[tuple[Labels, list[float | None]]] = field(default_factory=list)
    scalar: float | None = None
    text: str | None = None
    fails: bool = False
    failure: str | None = None
    notes: dict[str, str | None] = field(default_factory=dict)  # warn, info, no_warn, no_info -> text or None
    ordered: bool = False
    grid: Steps | None = None  # of a range vector
    native: bool = False


def ms(text: str) -> int:
    return round(float(text) * 1000) if re.fullmatch(r"-?[\d.]+", text) else round(parse_duration(text) * 1000)


def labels_of(text: str) -> Labels:
    for candidate in (f"x{text}" if text.startswith("{") else text, text):
        try:
            found = parse(candidate)
        except BadQuery:
            continue
        assert isinstance(found, Selector)
        pairs = {m.name: m.text for m in found.matchers if m.text}
        if candidate != text:
            pairs.pop("__name__")
        return tuple(sorted(pairs.items()))
    raise ValueError(f"no series: {text}")


def points_of(text: str) -> list[float | None]:
    points: list[float | None] = []
    for word in text.split():
        if word.startswith("_"):
            points += [None] * (int(word[2:]) if word[1:2] == "x" else 1)
        elif word == "stale":
            points.append(float(STALE))
        elif run := _RUN.fullmatch(word):
            start, step = number(run[1]), number(run[2]) if run[2] else 0.0
            points += [start + step * i for i in range(int(run[3]) + 1)]
        else:
            points.append(number(word))
    return points


def number(text: str) -> float:
    return float(int(text, 16)) if "0x" in text.lower() else float(text)


def run_file(path: Path) -> Iterator[tuple[Case, str | None]]:
    """Each case with what was wrong, None if nothing was. A command that cannot be read is a failed case."""
    memory = Memory()
    lines = path.read_text("utf-8").splitlines()
    at = 0
    while at < len(lines):
        head, number_ = without_comment(lines[at]), at + 1
        at += 1
        if not head:
            continue
        body: list[str] = []
        while at < len(lines) and lines[at].strip():
            line = without_comment(lines[at])
            if line:
                if not lines[at][0].isspace():
                    break
                body.append(line)
            at += 1
        where = f"{path.name}:{number_}"
        try:
            if head == "clear":
                memory = Memory()
            elif head.startswith("load"):
                load(memory, head, body)
            elif not is_out_of_scope(case := case_of(where, head, body), memory):
                yield case, check(case, memory)
        except (ValueError, AssertionError, AttributeError) as error:
            yield Case(where, head, Steps(0, 0), instant=True), f"cannot be read: {error}"


def without_comment(line: str) -> str:
    found = _COMMENT.fullmatch(line)
    return (found[1] if found else line).strip()


def load(memory: Memory, head: str, body: list[str]) -> None:
    command, step = head.split()[:2]
    for line in body:
        series, rest = _SERIES.fullmatch(line).groups()  # type: ignore[union-attr]
        labels = labels_of(series)
        if "{{" in rest:
            memory.native.append(labels)
            continue
        if "nhcb" in command and dict(labels)["__name__"].endswith("_bucket"):
            pairs = {name: text for name, text in labels if name != "le"}
            memory.native.append(
                tuple((n, t.removesuffix("_bucket") if n == "__name__" else t) for n, t in pairs.items())
            )
        points = memory.series.setdefault(labels, {})
        points |= {i * ms(step): value for i, value in enumerate(points_of(rest)) if value is not None}


def case_of(where: str, head: str, body: list[str]) -> Case:
    found = _EVAL.fullmatch(head)
    assert found, f"{where}: {head}"
    instant = found["at"] is not None
    steps = (
        Steps(ms(found["at"]), ms(found["at"])) if instant else Steps(*(ms(found[w]) for w in ("start", "end", "step")))
    )
    case = Case(where, found["query"].strip(), steps, instant)
    old = (found["old"] or "")[1:]
    case.fails, case.ordered = old == "fail", old == "ordered"
    if old in ("warn", "info"):
        case.notes[old] = None
    for line in body:
        expectation = re.fullmatch(r"(?:expect\s+|expected_)(\w+)\s*(.*)", line)
        if "{{" in line:
            case.native = True
        elif expectation:
            expect(case, *expectation.groups())
        elif re.fullmatch(_NUMBER, line, re.I):
            case.scalar = number(line)
        else:
            series, rest = _SERIES.fullmatch(line).groups()  # type: ignore[union-attr]
            case.expected.append((labels_of(series), points_of(rest)))
    return case


def expect(case: Case, what: str, rest: str) -> None:
    message = re.sub(r"^(msg|regex):\s*", "", rest) if rest else None
    if rest and not rest.startswith("regex:") and message is not None:
        message = re.escape(_PLACE.sub("", message))
    elif message is not None:
        message = message.replace(r"\([0-9]+:[0-9]+\)", "").replace(r"\(1:21\)", "").strip()
    if what in ("fail", "fail_message", "fail_regexp"):
        case.fails, case.failure = True, message
    elif what in ("warn", "info", "no_warn", "no_info"):
        case.notes[what] = message
    elif what == "ordered":
        case.ordered = True
    elif what == "string":
        found = parse(rest)
        assert isinstance(found, Text)
        case.text = found.value
    elif what == "range":
        words = rest.split()
        case.grid = Steps(ms(words[2]), ms(words[4]), ms(words[6]))


def is_out_of_scope(case: Case, memory: Memory) -> bool:
    if case.native or "{{" in case.query:
        return True
    try:
        expression = parse(case.query)
    except BadQuery as error:
        return "experimental" in str(error)
    return any(is_meant(labels, selector.matchers) for selector in selectors(expression) for labels in memory.native)


def check(case: Case, memory: Memory) -> str | None:
    try:
        expression = parse(case.query)
        answer = Evaluation(memory, case.steps, subquery_step_ms=SUBQUERY_STEP_MS).answer(expression)
    except (BadQuery, QueryFailed) as error:
        if not case.fails:
            return f"failed: {error}"
        return None if case.failure is None or re.search(case.failure, str(error)) else f"another error: {error}"
    if case.fails:
        return "did not fail"
    return check_notes(case, answer) or check_value(case, expression, answer)


def check_notes(case: Case, answer: QueryResult) -> str | None:
    there = {"warn": list(answer.notes.warnings), "info": list(answer.notes.infos)}
    for what, message in case.notes.items():
        texts = there[what.removeprefix("no_")]
        if what.startswith("no_"):
            if texts:
                return f"unexpected {texts}"
        elif not (texts if message is None else any(re.search(message, text) for text in texts)):
            return f"{what}: expected {message}, got {texts}"
    return None


def check_value(case: Case, expression: Expression, answer: QueryResult) -> str | None:
    value = answer.value
    if isinstance(value, str):
        return None if value == case.text else f"text {value!r}"
    if isinstance(value, np.ndarray):
        expected = [case.scalar] if case.scalar is not None else case.expected[0][1] if case.expected else []
        return None if len(expected) == len(value) and all(map(equal, expected, value.tolist())) else f"got {value}"
    times = (case.grid or case.steps).times().tolist()
    got: list[tuple[Labels, dict[int, float]]] = []
    if isinstance(value, Vector):
        for labels, numbers, present in zip(value.labels, value.values, value.present, strict=True):
            got.append((labels, {t: float(v) for t, v, p in zip(times, numbers, present, strict=True) if p}))
    else:
        rows = [
            (s.times, v, None if s.present is None else s.present[i]) for s in value[1] for i, v in enumerate(s.values)
        ]
        for labels, (moments, numbers, there) in zip(value[0], rows, strict=True):
            kept = np.ones(len(moments), bool) if there is None else there
            got.append((labels, dict(zip(moments[kept].tolist(), numbers[kept].tolist(), strict=True))))
    got = [(labels, points) for labels, points in got if points]
    wanted = [
        (labels, {t: v for t, v in zip(times, points, strict=False) if v is not None})
        for labels, points in case.expected
    ]
    if not case.ordered:
        got.sort(key=lambda one: one[0])
        wanted.sort(key=lambda one: one[0])
    same = len(got) == len(wanted) and all(
        g[0] == w[0] and g[1].keys() == w[1].keys() and all(equal(w[1][t], g[1][t]) for t in w[1])
        for g, w in zip(got, wanted, strict=True)
    )
    return None if same else f"got {got[:4]}\n      not {wanted[:4]} ({kind(expression)})"


def equal(expected: float | None, got: float) -> bool:
    if expected is None:
        return False
    if np.isnan(expected) or np.isnan(got):
        return bool(np.isnan(expected) and np.isnan(got))
    return expected == got or (
        abs(expected - got) <= 1e-6 * max(abs(expected), abs(got)) and not np.isinf(expected - got)
    )


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="conformance", description="Prometheus's own cases against our engine.")
    parser.add_argument("directory", type=Path)
    parser.add_argument("-v", "--verbose", action="store_true", help="say what was wrong")
    options = parser.parse_args(argv)
    files = [path for path in sorted(options.directory.glob("*.test")) if path.stem not in LEFT_OUT]
    if not files:
        print(f"{options.directory}: no files named *.test", file=sys.stderr)
        return 2
    passed = failed = 0
    for path in files:
        results = list(run_file(path))
        wrong = [(case, reason) for case, reason in results if reason is not None]
        passed, failed = passed + len(results) - len(wrong), failed + len(wrong)
        print(f"{path.name}: {len(results) - len(wrong)} passed, {len(wrong)} failed")
        for case, reason in wrong:
            print(f"  {case.where}: {case.query}" + (f"\n      {reason}" if options.verbose else ""))
    print(f"{passed} passed, {failed} failed")
    return 0 if passed >= 0.95 * (passed + failed) else 1


if __name__ == "__main__":
    sys.exit(main())
