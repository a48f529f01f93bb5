"""The metrics that `simulate policy` computes from formulas."""

from manor.verwalter.scheduler.engines import Result
from manor.verwalter.scheduler.simulation import ClusterSimulation, read_cluster


def test_a_formula_has_no_sample_while_it_divides_by_zero(tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text("nodes: {alpha: {}}\nmetrics: {load: 100 / ready, rest: 100 / (1 - ready)}\n")
    received = []

    def scheduler(document, _explain):
        received.append(document["metrics"])
        return Result(schedule={"query_metrics": {"load": "load", "rest": "rest"}})

    list(ClusterSimulation(scheduler, read_cluster(file), 0).rounds(1))
    assert received[-1] == {"load": [], "rest": [{"labels": {}, "value": 100.0}]}
