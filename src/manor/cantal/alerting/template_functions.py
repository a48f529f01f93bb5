"""The functions of alert templates. Sources: Prometheus's "Template reference", and Go's `fmt` and `text/template`."""

from __future__ import annotations

import ipaddress
import json
import math
import operator
import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any, Final
from urllib.parse import quote_plus

import numpy as np

from manor.cantal.exposition import format_float
from manor.cantal.promql.functions import expand_groups
from manor.cantal.promql.syntax import compile_regex
from manor.config.units import parse_duration

_VERB = re.compile(r"%([-+ #0]*\d{0,3})(\.\d{0,3})?([a-zA-Z%])")


def to_text(value: object) -> str:
    """Format a value like Go's `%v`."""
    match value:
        case bool():
            return str(value).lower()
        case float() if value and math.isfinite(value) and not 1e-4 <= abs(value) < 1e6:
            return np.format_float_scientific(value, trim="-", exp_digits=2)
        case float():
            return format_float(value)
        case dict():
            return f"map[{' '.join(f'{key}:{to_text(item)}' for key, item in sorted(value.items()))}]"
        case list():
            return f"[{' '.join(map(to_text, value))}]"
    return str(value)


def _printf(template: str, *arguments: Any) -> str:
    remaining = list(arguments)

    def convert(found: re.Match[str]) -> str:
        width, precision, verb = found.groups("")
        if verb == "%" or not remaining:
            return "%" if verb == "%" else f"%!{verb}(MISSING)"
        value = remaining.pop(0)
        if verb == "q":
            return f"%{width}s" % json.dumps(to_text(value), ensure_ascii=False)
        if isinstance(value, str):
            return f"%{width}{precision if verb in 'sv' else ''}s" % value
        if verb in "vst" or (verb == "g" and not precision) or not math.isfinite(value):
            return f"%{width}s" % to_text(value)
        return str(found[0] % value)

    return _VERB.sub(convert, template)


def _print(*values: object) -> str:
    """Concatenate, with a space only between two values that are not strings."""
    pairs = pairwise(("", *values))
    return "".join(("" if str in (type(before), type(value)) else " ") + to_text(value) for before, value in pairs)


def _finite(function: Callable[[float], str]) -> Callable[[Any], str]:
    """Accept numbers in strings, and pass NaN and infinities through."""
    return lambda value: function(float(value)) if math.isfinite(float(value)) else format_float(float(value))


def _scaled(value: float, base: int, prefixes: str, mark: str = "") -> str:
    prefix = ""
    for larger in prefixes:
        if abs(value) >= base:
            value, prefix = value / base, larger + mark
    for smaller in "" if mark else "munpfazy":
        if 0 < abs(value) < 1:
            value, prefix = value * base, smaller
    return f"{value:.4g}{prefix}"


def _duration(seconds: float) -> str:
    if abs(seconds) < 60:
        return _scaled(seconds, 1000, "") + "s"
    whole = int(abs(seconds))
    text = f"{whole // 86_400}d {whole // 3600 % 24}h {whole // 60 % 60}m {whole % 60}s"
    return ("-" if seconds < 0 else "") + text.removeprefix("0d ").removeprefix("0h ")


def _timestamp(seconds: float) -> str:
    text = datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%S.%f")[:-3]
    return text.rstrip("0").rstrip(".") + " +0000 UTC"


def _strip_port(address: str) -> str:
    found = re.fullmatch(r"(?:\[(.*)\]|([^:]*)):[^:]*", address)
    return "".join(found.groups("")) if found else address


def _strip_domain(address: str) -> str:
    host = _strip_port(address)
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return address.replace(host, host.partition(".")[0], 1)
    return address


def _replace_all(pattern: str, replacement: str, text: str) -> str:
    parts, end = list[str](), 0
    for found in compile_regex(f"(?-s){pattern}").finditer(text):
        if not parts or found.end() > end:  # Go ignores an empty match right after another match
            parts += [text[end : found.start()], expand_groups(replacement, found)]
            end = found.end()
    return "".join(parts) + text[end:]


def _index(value: Any, *keys: Any) -> Any:
    for key in keys:
        value = value.get(key, "") if isinstance(value, Mapping) else value[key]
    return value


def explore_link(query: str) -> str:
    """Return the path of the web UI page that plots a query."""
    return f"/explore?query={quote_plus(query)}"


FUNCTIONS: Final[Mapping[str, Callable[..., Any]]] = {
    "eq": lambda value, *others: value in others,
    **{name: getattr(operator, name) for name in ("ne", "lt", "le", "gt", "ge")},
    "not": operator.not_,
    "len": len,
    "index": _index,
    "slice": lambda value, start=0, stop=None: value[start:stop],
    "print": _print,
    "printf": _printf,
    "println": lambda *values: " ".join(map(to_text, values)) + "\n",
    "urlquery": lambda *values: quote_plus(_print(*values)),
    "first": lambda samples: samples[0],
    "label": lambda name, sample: _index(sample, "Labels", name),
    "value": lambda sample: sample["Value"],
    "sortByLabel": lambda name, samples: sorted(samples, key=lambda sample: _index(sample, "Labels", name)),
    "humanize": _finite(lambda value: _scaled(value, 1000, "kMGTPEZY")),
    "humanize1024": _finite(lambda value: _scaled(value, 1024, "kMGTPEZY", "i")),
    "humanizeDuration": _finite(_duration),
    "humanizePercentage": lambda value: _printf("%.4g%%", float(value) * 100),
    "humanizeTimestamp": _finite(_timestamp),
    "parseDuration": parse_duration,
    "title": lambda text: re.sub(r"\b\w", lambda found: found[0].upper(), text),
    "toUpper": str.upper,
    "toLower": str.lower,
    "stripPort": _strip_port,
    "stripDomain": _strip_domain,
    "match": lambda pattern, text: compile_regex(f"(?-s){pattern}").search(text) is not None,
    "reReplaceAll": _replace_all,
    "safeHtml": str,
    "graphLink": explore_link,
    "tableLink": explore_link,
}
