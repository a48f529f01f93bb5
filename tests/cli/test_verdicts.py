"""What `manor deploy` says about the watch, with and without `--wait-for-verdict`."""

from types import SimpleNamespace

import pytest

from manor.deployment import verdicts
from manor.deployment.release import DeployFailed
from manor.http.client import NoConnection
from manor.model.responses import Problems


def role(outcome, **fields):
    verdict = {"version": "v2", "compared_with": "v1", "since": 0, "outcome": outcome, **fields}
    return {"version": "v2", "verdict": verdict}


@pytest.fixture
def report(monkeypatch):
    """Takes the role at each look, or None for a node that is down. Returns what was said."""
    monkeypatch.setattr(verdicts, "_POLL_S", 0)
    monkeypatch.setattr(verdicts, "fetch_problems", lambda _: Problems(at=0, problems=[]))

    def run(*roles, wait=True, **options):
        left, said = list(roles), []

        def get(path, *_):
            if path != "/v1/roles":
                return []
            if (found := left.pop(0)) is None:
                raise NoConnection("down")
            return {"shop": found}

        agent = SimpleNamespace(get=get)
        cluster = SimpleNamespace(another_agent=lambda: agent)
        verdicts.report_verdicts(cluster, agent, {"shop": "v2"}, SimpleNamespace(say=said.append), wait=wait, **options)
        return said

    return run


def test_without_the_flag_it_looks_once(report):
    expected = "shop: the cluster keeps comparing v2 with v1; `manor releases` shows the verdict"
    assert report(role("watching"), wait=False) == [expected]
    assert "v1, but will not roll back by itself;" in report(role("watching", only_reports=True), wait=False)[0]
    assert report({"version": "v2"}, wait=False) == report(None, wait=False) == []


def test_the_wait_outlasts_a_node(report):
    assert report(role("watching"), None, {}, role("watching"), role("passed"))[1:] == ["shop: v2 has passed"]
    assert report(role("inconclusive", reason="db is down")) == ["warning: shop: no verdict on v2: db is down"]
    assert report({"version": "v2"}) == ["shop: v2 is not being watched, so it gets no verdict"]


@pytest.mark.parametrize(
    ("last", "message"),
    [
        ({"version": "v1", "failed_versions": {"v2": {"reason": "web failed"}}}, "v2 was rolled back: web failed"),
        (role("worse", fallback="v1"), "`manor rollback -p shop v1`"),
        ({"title": "shop (removed)"}, "was removed"),
    ],
)
def test_a_bad_end_fails(report, last, message):
    with pytest.raises(DeployFailed, match=message):
        report(role("watching"), last)


def test_a_first_release_is_observed_and_fails_on_a_late_crash_loop(report, monkeypatch):
    first = [{"version": "v2", "rollback_to": None}] * 12
    assert "has no crash loop" in report(*first, watch_s={"shop": 0})[-1]
    loop = SimpleNamespace(role="shop", kind="crash_loop", subject="worker", message="worker keeps crashing")
    looks = iter([[]] * 5 + [[loop]])
    monkeypatch.setattr(verdicts, "fetch_problems", lambda _: SimpleNamespace(problems=next(looks)))
    with pytest.raises(DeployFailed, match="v2 is failing: worker keeps crashing"):
        report(*first, watch_s={"shop": 300})


def test_failing_requests_are_no_success_although_the_old_release_had_no_traffic(report, monkeypatch):
    failing = SimpleNamespace(role="shop", kind="requests_failing", subject="web", message="web fails 600 of 600")
    monkeypatch.setattr(verdicts, "fetch_problems", lambda _: SimpleNamespace(problems=[failing]))
    with pytest.raises(DeployFailed, match="web fails 600 of 600"):
        report(role("inconclusive"))


def test_a_release_that_could_not_be_measured_fails_the_wait(report):
    with pytest.raises(DeployFailed, match="metrics were missing"):
        report(role("inconclusive", unmeasured=True))


def test_so_does_one_that_hangs(report):
    with pytest.raises(DeployFailed, match="is failing: clients gave up"):
        report(role("inconclusive", hangs=True, reason="clients gave up"))
