"""The reader of Prometheus's PromQL test files, which `make conformance` uses."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cantal.promql.conformance import main

FILE = r"""
load 10s  # numbers come every so often
  requests{job="a", path="/"} 0+10x20
  requests{job="b", path="/"} 0+20x20 _ stale
  odd -Inf NaN -1 0 1 5

eval instant at 100s sum by (job) (rate(requests[50s]))
  {job="a"} 1
  {job="b"} 2

eval range from 0 to 20s step 10s requests{job="a"}
  requests{job="a", path="/"} 0 10 20

eval instant at 220s requests
  requests{job="a", path="/"} 200

eval instant at 0s sum_over_time(requests[5m] @ -1.5) or requests{job="a"} @ 20
  requests{job="a", path="/"} 20

eval instant at 10s quantile(1, requests / 0)
  {} NaN

eval instant at 50s quantile_over_time(0.3, odd[1m])
  {} -Inf

eval_fail instant at 0s requests + on (path) requests

eval_fail instant at 0s count_values("a\xc5z", requests)

eval instant at 0s label_replace(requests{job="a"}, "#", "\xc3\xa9", "", "")
  {"requests", "#"="é", job="a", path="/"} 0
"""


def test_cases_are_read_and_judged(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "good.test").write_text(FILE)
    assert main([str(tmp_path)]) == 0
    assert capsys.readouterr().out.endswith("9 passed, 0 failed\n")
    (tmp_path / "bad.test").write_text(FILE.replace('{job="b"} 2', '{job="b"} 3'))
    assert main([str(tmp_path)]) == 1
    assert "bad.test:7: sum by (job)" in capsys.readouterr().out
