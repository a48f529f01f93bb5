"""The share of a node that builds get."""

from manor.config.dialect import LITHOS
from manor.config.loader import load
from manor.deploy.node_builds.config import BuildConfig
from manor.deploy.node_builds.supervisor import slice_limits


def test_percentages_are_of_the_whole_node():
    config = load(b"{cpu-percent: 25, memory-percent: 30, swap-percent: 10}", "builds.yaml", BuildConfig, LITHOS).value
    assert slice_limits(config, cpus=8, swap_bytes=2000) == ["CPUQuota=200%", "MemoryMax=30%", "MemorySwapMax=200"]
