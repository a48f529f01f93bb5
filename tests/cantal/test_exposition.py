"""The exposition format parser, and number formatting."""

import json
import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from manor.cantal import exposition
from manor.cantal.prometheus_json import _points
from manor.cantal.store.series import Metadata, labels_of


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("# TYPE commits counter\ncommits 5", [("commits", {}, 5)]),
        ("# TYPE commits counter\ncommits -5\n# HELP commits late\n# EOF\n", [("commits", {}, -5)]),
        ('# TYPE t histogram\nt_bucket{le="2"} 4 # {id="}"} 1 2.5\n# EOF', [("t_bucket", {"le": "2"}, 4)]),
        ('#x\r\n\r\n m { k = "v" , }\t+Inf 17 \r\n', [("m", {"k": "v"}, math.inf)]),
        (r'm{k="\\n\n\"\d # {"} 1e3', [("m", {"k": '\\n\n"\\d # {'}, 1000)]),
        ('{"m.x","k.y"="é"} 1', [("m.x", {"k.y": "é"}, 1)]),
        ('m 1\nm{k=""} 2', [("m", {}, 1)]),
        ("", []),
    ],
)
def test_accepted_texts(text, expected):
    assert exposition.read(text, openmetrics="# EOF" in text)[1] == expected


@pytest.mark.parametrize("line", ["m", "m1", "m 1_0", "m 0x1", 'm{k="1",k="2"} 1', "m{k=1} 1", "{} 1", "# TYPE m odd"])
def test_errors_name_the_line(line):
    with pytest.raises(exposition.BadExposition, match="line 2: "):
        exposition.read(f"ok 1\n{line}\n")


def test_truncated_openmetrics_is_rejected():
    with pytest.raises(exposition.BadExposition, match="EOF"):
        exposition.read("m 1\n", openmetrics=True)


def test_output_uses_prometheus_spelling():
    series = [(labels_of("m.x", {"k.y": str(n)}), value) for n, value in enumerate((math.inf, -math.inf, math.nan))]
    lines = exposition.write(series, {}, openmetrics=False).splitlines()
    assert lines == ["# TYPE m_x gauge", 'm_x{k_y="0"} +Inf', 'm_x{k_y="1"} -Inf', 'm_x{k_y="2"} NaN']


def test_clashing_labels_are_all_kept():
    renamed = exposition.exported({"job": "a", "exported_job": "b"}, {"job"})
    assert renamed == {"exported_exported_job": "a", "exported_job": "b"}


@given(st.lists(st.tuples(st.floats() | st.integers(-9, 9).map(float), st.booleans()), min_size=1))
def test_bulk_encoding_equals_one_by_one(samples):
    values, present = (np.array([column]) for column in zip(*samples, strict=True))
    (text,) = _points(np.arange(len(samples)) * 500, values, present)
    expected = [[n / 2, exposition.format_float(value)] for n, (value, there) in enumerate(samples) if there]
    assert json.loads(text or b"[]") == expected


def test_openmetrics_keeps_the_samples_of_a_histogram_together():
    parts = (("t_bucket", "+Inf"), ("t_sum", ""), ("t_count", ""))
    series = [(labels_of(name, le=le, role=role), 1.0) for name, le in parts for role in "ab"]
    (family,) = text_string_to_metric_families(exposition.write(series, {"t": Metadata("histogram")}, openmetrics=True))
    assert [sample.labels["role"] for sample in family.samples] == [*"aaabbb"]
