"""One review decides what each severity leads to."""

import pytest

from manor.deployment.findings import Review
from manor.deployment.release import DeployFailed
from manor.findings import Finding, Severity

HAZARD = Finding(Severity.HAZARD, "data is left behind")


def test_an_error_ends_a_check_after_its_earlier_findings(capsys):
    def check():
        yield Finding(Severity.NOTICE, "pulling", "shop")
        yield Finding(Severity.WARNING, "anonymous", "compose.yaml:3:5")
        yield Finding(Severity.DIAGNOSTIC, "ignored")
        yield Finding(Severity.ERROR, "too old", "shop")
        pytest.fail("the check went on")

    lines = []
    with pytest.raises(DeployFailed, match=r"^shop: too old$"):
        Review(lines.append).report(check())
    assert lines == ["shop: pulling", "compose.yaml:3:5: warning: anonymous"]
    assert capsys.readouterr() == ("", "ignored\n")


@pytest.mark.parametrize("asks", [False, True])
def test_a_hazard_is_printed_once_and_waits_only_for_a_question(asks):
    lines = []
    review = Review(lines.append, asks=asks)
    review.report([HAZARD])
    assert bool(lines) is not asks
    review.confirm(may_ask=False)
    assert lines == ["warning: data is left behind"]
