"""Store the results of recording rules, and give them their own labels back at query time.

A stored series' `instance` is always the node that holds it, here the agent that evaluated the rule. So the result's
own `instance` is stored as `recorded_instance`, and queries for a recorded name are rewritten to swap it back. That
also joins the parts of a series that successive leaders recorded.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Final

from msgspec.structs import replace

from manor.cantal.fanout.split import INSTANCE
from manor.cantal.promql.arrays import Labels
from manor.cantal.promql.syntax import (
    NAME,
    Aggregation,
    Binary,
    Call,
    Expression,
    Matcher,
    Matching,
    Selector,
    Text,
    map_children,
)
from manor.cantal.promql.windows import KEEP_NAME
from manor.cantal.store.series import labels_of

MARKER: Final = "recorded"  # distinguishes rule results from collected series of the same name
OWN_INSTANCE: Final = "recorded_instance"


def stored_labels(name: str, labels: Mapping[str, str]) -> Labels:
    return labels_of(name, {**labels, NAME: name, INSTANCE: "", OWN_INSTANCE: labels.get(INSTANCE, ""), MARKER: "1"})


def metric_name(selector: Selector) -> str:
    return next((one.text for one in selector.matchers if one.name == NAME and one.how is Matching.EQUAL), "")


def rewrite(expression: Expression, names: Container[str]) -> Expression:
    """Rewrite the selectors of the recorded metrics `names`."""
    selector = _selector_read_by(expression)
    if selector is None or (name := metric_name(selector)) not in names:
        return map_children(expression, lambda child: rewrite(child, names))

    def reading(*matchers: Matcher) -> Expression:
        changed = replace(selector, matchers=matchers)
        if expression is selector:
            return changed
        return map_children(expression, lambda child: changed if child is selector else rewrite(child, names))

    renamed = (replace(one, name=OWN_INSTANCE) if one.name == INSTANCE else one for one in selector.matchers)
    recorded = reading(*renamed, Matcher(MARKER, Matching.EQUAL, "1"))
    collected = reading(*selector.matchers, Matcher(MARKER, Matching.UNEQUAL, "1"))
    function = expression.function if isinstance(expression, Call) else None
    if function in ("absent", "absent_over_time"):
        return Binary("and", collected, recorded, on=True)
    recorded = Aggregation("max", recorded, (INSTANCE, MARKER), without=True)
    recorded = _set_label(_set_label(recorded, INSTANCE, "$1"), OWN_INSTANCE, "")
    return Binary("or", _set_label(recorded, NAME, name) if function in (None, *KEEP_NAME) else recorded, collected)


def _selector_read_by(expression: Expression) -> Selector | None:
    """Return an instant selector itself, or the argument of a function that needs a literal selector."""
    if isinstance(expression, Call):
        is_special = expression.function in ("absent", "timestamp")
        return next((a for a in expression.arguments if isinstance(a, Selector) and (a.range_ms or is_special)), None)
    return expression if isinstance(expression, Selector) and expression.range_ms is None else None


def _set_label(expression: Expression, label: str, value: str) -> Expression:
    return Call("label_replace", (expression, *map(Text, (label, value, OWN_INSTANCE, "(.*)"))))
