"""Run a fuzz target: a module with a strategy `CASES`, and a function `check` that raises for a defect."""

import importlib
import math
import time

import hypothesis

TARGETS = ("gossip", "election", "manifest", "statsd", "dotenv", "interpolation")


def fuzz(name, *, seed, cases, case_cpu_s=math.inf, shrink=True):
    """Return the number of cases that ran."""
    target, count = importlib.import_module(f"tests.fuzz.{name}"), 0

    @hypothesis.seed(seed)
    @hypothesis.settings(
        max_examples=cases,
        database=None,
        deadline=None,
        phases=[hypothesis.Phase.generate] + [hypothesis.Phase.shrink] * shrink,
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    @hypothesis.given(target.CASES)
    def run(case):
        nonlocal count
        count += 1
        began = time.process_time()
        target.check(case)
        assert time.process_time() - began < case_cpu_s, "this input takes too much CPU time"

    run()
    return count
