"""Searching decisions: a node's own rounds, and its notes on those of other leaders."""

from manor.model.schedule import Envelope
from manor.verwalter import decision_log
from manor.verwalter.decision_log import DecisionLog, Search


def schedule(at, *changes, **nodes):
    return Envelope(hash="", timestamp=at, origin="", epoch=1, changes=changes, data={"nodes": nodes})


def test_history_is_continuous_across_leaders_and_searchable(tmp_path):
    log = DecisionLog(tmp_path, "n1")
    log.record(schedule(1, "site: first version v1", n1=1, n10=1), "n10")
    with (tmp_path / "adopted.jsonl").open("ab") as file:
        file.write(b'\n{"id": "cut by a crash \xc3')
    log.record(schedule(2, "site2: web scaled to 4", n1=2, n10=1), "n10")
    log.record(schedule(3, "_cluster: n10 is dead", n1=2), "n1")
    (tmp_path / "index.jsonl").write_text(
        '{"id":"3-1","at":3,"changes":["_cluster: n10 is dead"]}\n{"id":"4-2","at":4}\n'
    )

    def ids(**search):
        return [one.id for one in log.search(Search(**search), 10)]

    assert [(one.leader, one.has_details) for one in log.search(Search(), 2)] == [("n1", True), ("n10", False)]
    assert ids(idle=True) == ["4-2", "3-1", "2", "1"]
    assert ids(role="site") == ["1"]
    assert ids(host="n1") == ids(since=2, until=2) == ids(text="SCALED") == ["2"]
    assert ids(host="n10") == ["3-1"]


def test_the_oldest_notes_are_dropped(tmp_path, monkeypatch):
    monkeypatch.setattr(decision_log, "ADOPTED_BYTES_MAX", 2000)
    log = DecisionLog(tmp_path, "n1")
    for at in range(100):
        log.record(schedule(at, "site: restart"), "n2")
    assert (tmp_path / "adopted.jsonl").stat().st_size <= 2000
    assert [one.at for one in log.search(Search(), 5)] == [99, 98, 97, 96, 95]
