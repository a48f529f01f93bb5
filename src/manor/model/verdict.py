"""The rule that says whether a release is clearly worse than the one before, and the verdict's format. Pure.

`docs/deploy/rollback.md` states the rule, and `benchmarks/release_verdicts.py` measures how often it errs.
"""

from __future__ import annotations

import math
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

ERRORS_MIN: Final = 10
CONFIRMING_ERRORS_MIN: Final = 5
OLD_REQUESTS_MIN: Final = 20
ERROR_FACTOR: Final = 2
ERROR_MARGIN: Final = 0.05  # of all requests; a canary's is smaller, as it gets only a part of them
ERROR_MARGIN_MIN: Final = 0.01
CRASHES_MIN: Final = 3
CRASH_FACTOR: Final = 3
CHANCE_MAX: Final = 0.001

# A suspicion is confirmed step by step until it has lasted. Outages, warm-ups and rate limits come in shorter bursts.
CONFIRM_AFTER_MS: Final = 5_000
DISMISS_AFTER_MS: Final = 20_000
LASTING_MS: Final = 60_000

Standing = Literal["open", "confirmed", "dismissed"]  # of a suspicion
Outcome = Literal["watching", "passed", "inconclusive", "superseded", "rolled back", "worse"]


class Counts(msgspec.Struct, frozen=True, kw_only=True):
    """What a service did in some period. One client's repeats of a failing URL are neither requests nor errors."""

    requests: int = 0
    errors: int = 0  # responses with a 5xx status
    crashes: int = 0
    abandoned: int = 0  # of the requests: the client gave up waiting
    repeats: int = 0  # of a failing URL by one client; neither in `requests` nor in `errors`
    oom_kills: int = 0  # those of the crashes that the out-of-memory killer caused
    refusals: int = 0  # of the successes: responses with a 4xx status

    @property
    def successes(self) -> int:
        return self.requests - self.errors - self.abandoned

    @property
    def served(self) -> int:
        return max(0, self.successes - self.refusals)

    @property
    def error_share(self) -> float:
        return self.errors / self.requests if self.requests else 0.0

    def with_repeats_as_errors(self) -> Counts:
        return replace(self, requests=self.requests + self.repeats, errors=self.errors + self.repeats, repeats=0)


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """One service under the old and the new release."""

    service: str
    old: Counts
    new: Counts

    def __str__(self) -> str:
        old, new = self.old, self.new
        crashes = f"{_describe_crashes(new)} (before: {old.crashes})"
        if not old.requests and not new.requests and not new.repeats:
            return f"{self.service}: {crashes}"
        errors = f"{new.errors} of {new.requests} requests failed (before: {old.errors} of {old.requests})"
        if new.repeats:
            errors += f", {new.repeats} repeated failures (before: {old.repeats})"
        return f"{self.service}: {errors}, {crashes}"


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """How a release compares with an earlier one. `worse`: clearly so, but it was not rolled back."""

    version: str
    compared_with: str
    outcome: Outcome = "watching"
    since: int
    until: int | None = None  # when the watch ended or will end; None while the update runs
    reason: str | None = None  # for the outcome; while watching, why nothing is being counted
    service: str | None = None  # the one that is worse, or refuses
    fallback: str | None = None  # the release to roll back to, if this one is worse
    kept_because: str | None = None  # why a worse release was not rolled back
    evidence: list[Evidence] = []
    hangs: bool = False  # it is inconclusive because clearly more clients gave up waiting
    refuses: bool = False  # a service in use has given only 4xx responses since; that ends as inconclusive
    unmeasured: bool = False  # it is inconclusive because metrics were missing
    only_reports: bool = False  # if it turns out worse, the rollback is left to an operator
    only_reports_because: str | None = None


def has_higher_share(old: Counts, new: Counts, exposure: float = 1.0) -> bool:
    """Return whether the share of errors has risen enough to matter.

    `exposure`: the share of the instances that are new.
    """
    margin = max(ERROR_MARGIN * exposure, ERROR_MARGIN_MIN)
    return new.error_share >= max(ERROR_FACTOR * old.error_share, old.error_share + margin)


def judge_errors(evidence: Evidence, just_before: Counts, exposure: float = 1.0) -> str | None:
    """Say how the service fails clearly more requests than it did, both on the whole and just before the update."""
    old, new = evidence.old, evidence.new
    if new.errors < ERRORS_MIN or old.requests < OLD_REQUESTS_MIN:
        return None
    if not has_higher_share(old, new, exposure) or not has_higher_share(just_before, new, exposure):
        return None
    if _chance_of_errors(old, new) > CHANCE_MAX:
        return None
    return f"{evidence.service} failed {new.errors} of {new.requests} requests (before: {old.errors} of {old.requests})"


def has_more_errors(old: Counts, new: Counts, exposure: float = 1.0) -> bool:
    return new.errors >= CONFIRMING_ERRORS_MIN and has_higher_share(old, new, exposure)


def review_errors(old: Counts, later: Counts, waited_ms: int, exposure: float = 1.0) -> Standing:
    """Judge a suspicion by the requests since it was last confirmed. They succeed if it was a short burst of errors."""
    if waited_ms >= CONFIRM_AFTER_MS and has_more_errors(old, later, exposure):
        return "confirmed"
    has_recovered = later.requests >= OLD_REQUESTS_MIN and not has_higher_share(old, later, exposure)
    return "dismissed" if has_recovered and waited_ms >= DISMISS_AFTER_MS else "open"


def fails_alike(evidence: Evidence, restored: Counts) -> bool:
    """Return whether the old release, once it runs again, has the errors or crashes that were held against the new."""
    old, new = evidence.old, evidence.new
    if has_more_errors(old, new):
        return has_more_errors(old, restored) and restored.error_share * ERROR_FACTOR >= new.error_share
    return new.crashes > 0 and restored.crashes >= min(new.crashes, CRASHES_MIN)


def has_more_repeats(evidence: Evidence) -> bool:
    """Return whether it would look worse if repeats counted. That is no reason to roll back, but one not to pass."""
    # A baseline in which everything failed would excuse any number of them.
    old = evidence.old.with_repeats_as_errors() if evidence.old.served else Counts()
    new = evidence.new.with_repeats_as_errors()
    return evidence.new.repeats > 0 and has_more_errors(old, new)


def has_stopped_serving(just_before: Counts, after_update: Counts) -> bool:
    """Return whether a service served its visitors until the update, and nobody since.

    A client that hammers a broken page, or scans for missing ones, does not make the others' successes stop.
    """
    return just_before.served > just_before.repeats and not after_update.served


def describe_unserved(service: str, old: Counts, new: Counts) -> str | None:
    """Say what a service has done instead of serving any request. That is a reason not to pass."""
    if new.served:
        return None
    failures = new.errors + new.repeats
    if old.served and new.refusals > failures:
        return f"{service} refused {new.refusals} requests with a 4xx status, and served none (before: {old.served})"
    return f"{service} failed {failures} requests, and served none" if failures else None


def has_more_abandoned(evidence: Evidence) -> bool:
    """Return whether clearly more requests are abandoned, by the rule for errors.

    Clients can cause this at will, so it rolls nothing back.
    """
    old, new = (Counts(requests=counts.requests, errors=counts.abandoned) for counts in (evidence.old, evidence.new))
    return judge_errors(Evidence(service=evidence.service, old=old, new=new), Counts()) is not None


def is_doubtful(evidence: Evidence) -> bool:
    """Return whether the service looks worse, however little evidence there is."""
    return has_more_errors(evidence.old, evidence.new) or (evidence.new.crashes > 0 and not evidence.old.crashes)


def judge_crashes(
    evidence: Evidence, *, old_s: float, new_s: float, instances: int, has_given_up: bool = False
) -> str | None:
    """Say how the service crashes clearly more often than it did. One event may take down each instance once."""
    old, new = evidence.old, evidence.new
    if has_given_up and new.crashes and not old.crashes:
        return f"{evidence.service} had {_describe_crashes(new)}, and its restart policy leaves it stopped"
    expected = old.crashes * new_s / old_s
    if new.crashes < max(CRASHES_MIN, instances + 1, CRASH_FACTOR * expected):
        return None
    if old.crashes and _chance_of_crashes(old.crashes, new.crashes, new_s / (old_s + new_s)) > CHANCE_MAX:
        return None
    return f"{evidence.service} had {_describe_crashes(new)} (before: {old.crashes})"


def _describe_crashes(counts: Counts) -> str:
    text = "1 crash" if counts.crashes == 1 else f"{counts.crashes} crashes"
    return f"{text}, {counts.oom_kills} out of memory" if counts.oom_kills else text


def _chance_of_errors(old: Counts, new: Counts) -> float:
    """Return how likely the new release gets so many of the errors if both are equally good (Fisher's exact test)."""
    errors = old.errors + new.errors
    ways = _log_choose(old.requests + new.requests, errors)
    chance = 0.0
    for count in range(new.errors, min(errors, new.requests) + 1):
        term = math.exp(_log_choose(new.requests, count) + _log_choose(old.requests, errors - count) - ways)
        chance += term
        if term <= chance * 1e-6:  # the terms only fall, because the new share is the higher one
            break
    return chance


def _chance_of_crashes(old: int, new: int, time_share: float) -> float:
    """Return how likely so many of the crashes fall into the new release's share of the time (binomial test)."""
    total = old + new
    inside = math.log(time_share)
    outside = math.log1p(-time_share)
    counts = range(new, total + 1)
    return sum(math.exp(_log_choose(total, count) + count * inside + (total - count) * outside) for count in counts)


def _log_choose(total: int, chosen: int) -> float:
    return math.lgamma(total + 1) - math.lgamma(chosen + 1) - math.lgamma(total - chosen + 1)
