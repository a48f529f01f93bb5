"""How often the rule for bad releases errs, on simulated services. Seeded.

A service gets 0.2 to 200 requests a second, and bursts of up to ten times as many, which double its share of errors.
That share is 0.01 to 5 %. About every ten minutes, 20 to 100 % of the requests fail for 1 to 20 seconds. It
crashes between once a week and once an hour. The old release has run for 1 to 30 minutes.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from benchmarks.measure import Row, Size
from manor.model import verdict as rule

WATCH_S = 300
SAMPLE_S = 2
JUST_BEFORE_S = 10


def run(size: Size) -> Iterable[Row]:
    count = 20_000 if size is Size.FULL else 200
    wrong = sum(is_rolled_back(seed, 0.0) for seed in range(count))
    yield Row("good releases that are rolled back", 1000 * wrong / count, "in 1,000", note=f"of {count}", at_most=1)
    count //= 10
    for failing in (0.5, 0.2):
        caught = sum(is_rolled_back(seed, failing) for seed in range(count))
        yield Row(
            f"releases that fail {failing:.0%} and are rolled back", 100 * caught / count, "%", note=f"of {count}"
        )


def is_rolled_back(seed: int, failing: float) -> bool:
    """Apply the rule at each sample, in the scheduler's order: suspect, then confirm for a minute or dismiss."""
    random = np.random.default_rng(seed)
    start = int(random.integers(60, 1800))
    requests, errors, crashes = _totals(random, start, failing)

    def counts(since: int, until: int) -> rule.Counts:
        return rule.Counts(
            requests=requests[until] - requests[since],
            errors=errors[until] - errors[since],
            crashes=crashes[until] - crashes[since],
        )

    old = counts(0, start)
    just_before = counts(start - JUST_BEFORE_S, start)
    since = start
    suspected = None
    step = start
    for now in range(start + SAMPLE_S, start + WATCH_S, SAMPLE_S):
        whole = rule.Evidence(service="web", old=old, new=counts(start, now))
        if rule.judge_crashes(whole, old_s=start, new_s=now - start, instances=1):
            return True
        if not rule.judge_errors(rule.Evidence(service="web", old=old, new=counts(since, now)), just_before):
            suspected = None
        elif suspected is None:
            suspected = step = now
        else:
            later = counts(step + SAMPLE_S, now)  # `increase` starts at the first sample in its range
            standing = rule.review_errors(old, later, 1000 * (now - step))
            if standing == "confirmed" and 1000 * (now - suspected) >= rule.LASTING_MS:
                return True
            if standing == "confirmed":
                step = now
            if standing == "dismissed":
                since, suspected = step, None
    return False


def _totals(random: np.random.Generator, start: int, failing: float) -> list[list[int]]:
    """The running totals of requests, errors and crashes, by second."""
    length = start + WATCH_S

    def between(low: float, high: float) -> float:
        return float(np.exp(random.uniform(np.log(low), np.log(high))))

    def episodes(every_s: int, shortest_s: int, longest_s: int) -> Iterable[slice]:
        for at in random.integers(0, length, random.poisson(length / every_s)):
            yield slice(at, at + random.integers(shortest_s, longest_s + 1))

    load = np.ones(length)
    for burst in episodes(120, 2, 30):
        load[burst] = random.uniform(2, 10)
    share = between(0.0001, 0.05) * np.where(load > 1, 2, 1)
    for outage in episodes(600, 1, 20):
        share[outage] = random.uniform(0.2, 1)
    share[start:] = np.maximum(share[start:], failing)
    requests = random.poisson(between(0.2, 200) * load)
    crashes = random.poisson(1 / between(3600, 7 * 86_400), length)
    return [series.cumsum().tolist() for series in (requests, random.binomial(requests, share), crashes)]
