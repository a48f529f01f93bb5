"""Programs that use the released kinds of finding still work."""

import dataclasses
from importlib import import_module
from types import SimpleNamespace

import pytest

from manor.cli import doctor
from manor.config.errors import ManorError
from manor.model.responses import NodeInfo
from manor.provision.removal_plan import ClusterView
from manor.volumes.pin import VolumePin

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


def test_a_check_of_doctor_returns_what_reads_as_its_released_finding(monkeypatch):
    monkeypatch.setattr("os.uname", lambda: SimpleNamespace(release="5.6.0"))
    (finding,) = doctor.kernel()
    fields = {"what": "kernel", "verdict": doctor.Verdict.LACKING, "text": "5.6.0; upgrade to Linux 5.12 or newer"}
    assert dataclasses.asdict(finding) == fields and finding.label == "lacking"
    assert isinstance(finding, doctor.Finding) and finding == doctor.Finding(**fields)


def test_doctor_runs_a_check_that_yields_released_findings(monkeypatch, capsys):
    outage = import_module("manor.cli.doctor.finding").Outage("mail", "down")
    monkeypatch.setattr(doctor, "CHECKS", [lambda: [doctor.Finding("disk", doctor.Verdict.GOOD, "fine"), outage]])
    assert doctor.main([]) == 1
    assert capsys.readouterr().out == "ok       disk fine\ncritical mail down\n"


def test_a_premise_is_refused_in_either_form():
    premises = import_module("manor.volume_operations.premises")
    evidence = SimpleNamespace(node="a", copy_of=lambda _: None, lacks=lambda _: True)
    (finding,) = premises.check_copy_exists(evidence, "shop/data", is_needed=True)
    fields = finding.text, finding.is_warning, finding.refusal, finding.yields_to_consent
    assert fields == ("a has no copy of shop/data", False, "`manor volumes` lists the copies", False)
    for form in (finding, premises.Finding(*fields)):
        with pytest.raises(ManorError, match="nothing was changed; `manor volumes` lists the copies"):
            import_module("manor.cli.findings").report_findings([form], print)


def test_a_risk_of_forgetting_a_node_has_its_released_attributes():
    nodes = {"a": NodeInfo(state="dead"), "b": NodeInfo(state="alive"), "c": NodeInfo(state="alive")}
    (risk,) = ClusterView(nodes, {"shop/data": VolumePin(host="a", ts=1)}).risks_of_forgetting(["a"])
    assert risk.text.startswith("volume shop/data is on a: ") and risk.needs_consent
