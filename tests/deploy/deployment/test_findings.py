"""One review decides what each severity leads to."""

import pytest

from manor.config.findings import Finding, Severity
from manor.deploy.deployment.findings import Review
from manor.deploy.deployment.options import ChangeOptions
from manor.deploy.deployment.release import DeployFailed

HAZARD = Finding(Severity.HAZARD, "data is left behind")


def test_an_error_ends_a_check_after_its_earlier_findings():
    def check():
        yield Finding(Severity.NOTICE, "pulling", "shop")
        yield Finding(Severity.WARNING, "anonymous", "compose.yaml:3:5")
        yield Finding(Severity.ERROR, "too old", "shop")
        pytest.fail("the check went on")

    lines = []
    with pytest.raises(DeployFailed, match=r"^shop: too old$"):
        Review(lines.append).report(check())
    assert lines == ["shop: pulling", "warning: compose.yaml:3:5: anonymous"]


@pytest.mark.parametrize("flag", ["no_follow", "strict", "json", "dry_run"])
def test_a_script_is_refused_after_it_has_seen_all_hazards(flag, monkeypatch):
    monkeypatch.setenv("CI", "true")
    lines = []
    review = Review.of(ChangeOptions(**{flag: True}), lines.append)
    review.report([HAZARD, Finding(Severity.HAZARD, "a port is open", "shop", "close it")])
    with pytest.raises(DeployFailed, match=r"^nothing was changed; settle the 2 hazards above, or .* with --yes$"):
        review.confirm()
    assert lines == ["hazard: data is left behind", "hazard: shop: a port is open; close it"]


def test_an_accepted_hazard_is_printed_once():
    lines = []
    review = Review.of(ChangeOptions(yes=True), lines.append)
    review.report([HAZARD])
    review.confirm_before_build()
    review.confirm()
    assert lines == ["hazard: data is left behind"]
