"""Parse and write the Prometheus text exposition format 0.0.4 and OpenMetrics 1.0."""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import numpy as np

from manor.cantal.promql.arrays import Labels, without
from manor.cantal.promql.syntax import NAME
from manor.cantal.store.series import Metadata, labels_of

_WITHIN_GROUP: Final = frozenset({NAME, "le", "quantile"})
TEXT: Final = "text/plain; version=0.0.4; charset=utf-8"
OPENMETRICS: Final = "application/openmetrics-text; version=1.0.0; charset=utf-8"
UNTYPED: Final = ("node_vmstat_", "node_netstat_")
SUFFIXES: Final[Mapping[str, tuple[str, ...]]] = {
    "histogram": ("_bucket", "_sum", "_count"),
    "summary": ("_sum", "_count"),
}


class Sample(NamedTuple):
    name: str
    labels: Mapping[str, str]
    value: float


class BadExposition(ValueError):
    """The text is not valid exposition format."""


_NAME = r"[a-zA-Z_:][a-zA-Z0-9_:]*"
_QUOTED = r'"[^"\\]*(?:\\.[^"\\]*)*"'
_COMMENT = re.compile(rf"[ \t]*(?:#(?:[ \t]+(HELP|TYPE|UNIT)[ \t]+({_NAME}|{_QUOTED})[ \t]?)?(.*))?\n")
_SERIES = re.compile(rf"[ \t]*({_NAME})?[ \t]*(\{{)?")
_LABEL = re.compile(rf"[ \t]*([a-zA-Z_][a-zA-Z0-9_]*|{_QUOTED})[ \t]*(?:=[ \t]*({_QUOTED})[ \t]*)?,?")
_CLOSE = re.compile(r"[ \t]*\}[ \t]*")
# A value may be followed by a timestamp and an exemplar.
_VALUE = re.compile(r"([-+.0-9a-zA-Z]+)(?:[ \t]+[-+.0-9eE]+)?[ \t]*(?:# \{.*)?\n")
_ESCAPE = re.compile(r'\\([\\"n])')
_TEXT_TYPES: Final = ("counter", "gauge", "histogram", "summary", "untyped")
_TYPES: Final = (*_TEXT_TYPES, "unknown", "info", "stateset", "gaugehistogram")


def read(text: str, *, openmetrics: bool = False) -> tuple[dict[str, Metadata], list[Sample]]:
    """Parse metadata and samples. Raises BadExposition.

    Like Prometheus, and unlike `prometheus_client`, this keeps names as sent and checks only each line's syntax. Of
    duplicate series the first wins. Timestamps and exemplars are ignored.
    """
    text = text.replace("\r\n", "\n").rstrip() + "\n"
    if openmetrics and not text.endswith("# EOF\n"):
        raise BadExposition("the data does not end with `# EOF`, so it may be truncated")
    metadata: dict[str, Metadata] = {}
    samples: dict[Labels, Sample] = {}
    at = 0
    try:
        while at < len(text):
            if comment := _COMMENT.match(text, at):
                if openmetrics and comment[3] is None:
                    raise ValueError("OpenMetrics does not allow empty lines")
                if comment[1]:
                    _read_metadata(comment, metadata, openmetrics=openmetrics)
                at = comment.end()
            else:
                sample, at = _read_sample(text, at)
                samples.setdefault(labels_of(sample.name, sample.labels), sample)
    except ValueError as error:
        line = text.count("\n", 0, at) + 1
        raise BadExposition(f"line {line}: {str(error)[:200]}") from None
    names = {sample.name for sample in samples.values()}
    for family, known in list(metadata.items()):
        if known.type == "counter" and family not in names and f"{family}_total" in names:
            metadata[f"{family}_total"] = metadata.pop(family)
    untyped = {name: Metadata("untyped") for name in names if family_of(name, metadata) not in metadata}
    return metadata | untyped, list(samples.values())


def _read_metadata(comment: re.Match[str], metadata: dict[str, Metadata], *, openmetrics: bool) -> None:
    keyword, family, text = comment[1], _unquote(comment[2]), comment[3].strip()
    known = metadata.get(family, Metadata("untyped"))
    if keyword == "HELP":
        metadata[family] = known._replace(help=_unquote(f'"{text}"'))
    elif keyword == "TYPE":
        if text not in _TYPES:
            raise ValueError(f"invalid metric type {text!r}")
        metadata[family] = known._replace(type="untyped" if text == "unknown" else text)
    elif openmetrics and text and not family.endswith(f"_{text}"):
        raise ValueError(f"unit {text!r} is not a suffix of {family!r}")


def _read_sample(text: str, at: int) -> tuple[Sample, int]:
    """Parse the sample at an offset, and return it with the offset of the next line."""
    head = _SERIES.match(text, at)
    assert head is not None
    labels, at = {NAME: head[1]} if head[1] else {}, head.end()
    if head[2]:
        while (pair := _LABEL.match(text, at)) and (pair[2] or pair[1].startswith('"')):
            label = _unquote(pair[1]) if pair[2] else NAME
            if not label or label in labels:
                raise ValueError(f"label name {label!r} is empty or not unique")
            labels[label], at = _unquote(pair[2] or pair[1]), pair.end()
        close = _CLOSE.match(text, at)
        if close is None:
            raise ValueError('expected `label="value"` or `}`')
        at = close.end()
    name, value = labels.pop(NAME, ""), _VALUE.match(text, at)
    if not name or value is None:
        raise ValueError("expected a metric name and a value")
    return Sample(name, labels, float(value[1])), value.end()


def _unquote(text: str) -> str:
    if not text.startswith('"'):
        return text
    return _ESCAPE.sub(lambda found: found[1].replace("n", "\n"), text[1:-1]) if "\\" in text else text[1:-1]


def exported(labels: Mapping[str, str], reserved: Container[str]) -> dict[str, str]:
    """Prefix labels that clash with the agent's own with `exported_`, repeatedly if necessary."""
    renamed = {}
    for name, value in labels.items():
        if name in reserved:
            while name in reserved or name in labels or name in renamed:
                name = f"exported_{name}"
        renamed[name] = value
    return renamed


def family_of(name: str, meanings: Mapping[str, Metadata]) -> str:
    """The family a series belongs to: `x` for `x_bucket`, if `x` is a histogram."""
    if name not in meanings:
        for kind, suffixes in SUFFIXES.items():
            for suffix in suffixes:
                family = name.removesuffix(suffix)
                if family != name and family in meanings and meanings[family].type == kind:
                    return family
    return name


def metadata_of(family: str, meanings: Mapping[str, Metadata]) -> Metadata:
    """Return a family's declared metadata, or infer its type from the name."""
    known = meanings.get(family)
    if known is not None:
        return known
    if family.startswith(UNTYPED):
        return Metadata("untyped")
    return Metadata("counter" if family.endswith("_total") else "gauge")


def write(series: Iterable[tuple[Labels, float]], meanings: Mapping[str, Metadata], *, openmetrics: bool) -> str:
    """Format series as text, grouped by family. OpenMetrics needs the samples of each histogram together too."""
    families: dict[str, dict[Labels, list[str]]] = {}
    for labels, value in series:
        pairs = dict(labels)
        name = pairs.pop(NAME)
        family = family_of(name, meanings)
        name = _legacy_name(name)
        shown = ",".join(
            [f'{_legacy_name(label).replace(":", "_")}="{_escaped(text)}"' for label, text in pairs.items()]
        )
        group = without(labels, _WITHIN_GROUP) if openmetrics else ()
        families.setdefault(family, {}).setdefault(group, []).append(
            f"{name}{{{shown}}} {format_float(value)}" if shown else f"{name} {format_float(value)}"
        )
    lines: list[str] = []
    for family, groups in sorted(families.items()):
        lines += _head(_legacy_name(family), metadata_of(family, meanings), openmetrics=openmetrics)
        lines += (row for rows in groups.values() for row in rows)
    return "\n".join([*lines, "# EOF\n" if openmetrics else ""])


def _head(family: str, meaning: Metadata, *, openmetrics: bool) -> Iterator[str]:
    kind, name = meaning.type if meaning.type in _TEXT_TYPES else "untyped", family
    if openmetrics:
        kind = {"untyped": "unknown"}.get(kind, kind)
        if kind == "counter":
            name, kind = (family.removesuffix("_total"), kind) if family.endswith("_total") else (family, "unknown")
    if meaning.help:
        text = _escaped(meaning.help) if openmetrics else meaning.help.replace("\\", "\\\\").replace("\n", "\\n")
        yield f"# HELP {name} {text}"
    yield f"# TYPE {name} {kind}"


def _legacy_name(name: str) -> str:
    """Replace the characters that these format versions do not allow in names."""
    return name if name.isascii() and name.isidentifier() else re.sub(r"^[0-9]|[^a-zA-Z0-9_:]", "_", name)


def _escaped(text: str) -> str:
    if "\\" in text or '"' in text or "\n" in text:
        return text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
    return text


def format_float(value: float) -> str:
    """Go's shortest form: `0.1`, `10000000000000000`, `1e+21`, `1e-07`, `NaN`, `+Inf`."""
    text = repr(float(value))
    if text.endswith(".0"):
        return text[:-2]
    if "e" not in text:
        return {"inf": "+Inf", "-inf": "-Inf", "nan": "NaN"}.get(text, text)
    mantissa, _, exponent = text.partition("e")
    if -7 < int(exponent) < 21:
        return np.format_float_positional(value, trim="-")
    return f"{mantissa.removesuffix('.0')}e{exponent}"
