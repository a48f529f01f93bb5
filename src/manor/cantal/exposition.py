"""Parse and write the Prometheus text exposition format 0.0.4 and OpenMetrics 1.0."""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import numpy as np

from manor.cantal.promql.arrays import Labels
from manor.cantal.promql.syntax import NAME
from manor.cantal.store.series import Metadata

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


def read(text: str, *, openmetrics: bool = False) -> tuple[dict[str, Metadata], list[Sample]]:
    """Families and samples; timestamps are ignored. Raises BadExposition."""
    from prometheus_client import parser  # 2 MB that most agents never need
    from prometheus_client.openmetrics import parser as openmetrics_parser

    families = (openmetrics_parser if openmetrics else parser).text_fd_to_metric_families
    meanings: dict[str, Metadata] = {}
    samples: list[Sample] = []
    try:
        for family in families(io.StringIO(text)):
            kind = "untyped" if family.type == "unknown" else family.type
            name = family.name
            if kind == "counter" and any(sample.name == f"{name}_total" for sample in family.samples):
                name += "_total"  # as the family was called in the text
            meanings[name] = Metadata(kind, family.documentation)
            samples += [Sample(sample.name, sample.labels, float(sample.value)) for sample in family.samples]
    except Exception as error:  # the library raises whatever its own code stumbles over
        raise BadExposition(str(error) or type(error).__name__) from error
    return meanings, samples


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
    """Format series as text, grouped by family."""
    families: dict[str, list[str]] = {}
    for labels, value in series:
        pairs = dict(labels)
        name = pairs.pop(NAME)
        family = family_of(name, meanings)
        shown = ",".join([f'{label}="{_escaped(text)}"' for label, text in pairs.items()])
        families.setdefault(family, []).append(
            f"{name}{{{shown}}} {format_float(value)}" if shown else f"{name} {format_float(value)}"
        )
    lines: list[str] = []
    for family, rows in sorted(families.items()):
        lines += _head(family, metadata_of(family, meanings), openmetrics=openmetrics)
        lines += rows
    return "\n".join([*lines, "# EOF\n" if openmetrics else ""])


def _head(family: str, meaning: Metadata, *, openmetrics: bool) -> Iterator[str]:
    kind, name = meaning.type, family
    if openmetrics:
        kind = {"untyped": "unknown"}.get(kind, kind)
        if kind == "counter":
            name, kind = (family.removesuffix("_total"), kind) if family.endswith("_total") else (family, "unknown")
    if meaning.help:
        text = meaning.help.replace("\\", "\\\\").replace("\n", "\\n")
        yield f"# HELP {name} {text}"
    yield f"# TYPE {name} {kind}"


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
        return text if abs(value) >= 1e-6 or value == 0 else np.format_float_scientific(value, trim="-", exp_digits=2)
    if text in ("inf", "-inf", "nan"):  # `nan` and `inf` have no `e`
        return text
    mantissa, _, exponent = text.partition("e")
    if -7 < int(exponent) < 21:
        return np.format_float_positional(value, trim="-")
    return f"{mantissa.removesuffix('.0')}e{exponent}"
