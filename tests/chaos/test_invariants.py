"""The availability invariant excuses a wait at an open socket, and nothing that resembles it."""

from collections import Counter
from types import SimpleNamespace

import pytest

from tests.chaos.invariants import availability
from tests.chaos.observer import Instance, Observer, Sample
from tests.chaos.plan import Episode, Fault
from tests.chaos.traffic import Request


def violations(upstreams, starting_s, condition="network"):
    """Check a failed request to node1, where everything is ready. The site on node2 starts at the same time."""
    observer = Observer(bed=None)
    ready = [Instance("node1", 1, f"{name}-a.0", 1, True, None) for name in ("site/web", "balancer/nginx")]
    ready.append(Instance("node1", 1, "database/postgres-a.0", 1, True, None))
    for second in range(20):
        other = Instance("node2", 1, "site/web-a.0", 1, second >= starting_s, None)
        observer.samples.append(Sample(second, {}, [*ready, other], set(), set(), {"node1": upstreams}))
    run = SimpleNamespace(
        observer=observer,
        traffic=SimpleNamespace(requests=[Request(0, "node1", "site", False, [])]),
        bed=SimpleNamespace(nodes=["node1", "node2"]),
        totals=Counter(),
        had=lambda name, *_: [name] if name == condition else [],
    )
    return [message for _, message in availability(run, Episode(1, [Fault("power_loss", "node2")]))]


def test_a_request_may_wait_for_the_only_instance_that_its_balancer_lists():
    assert violations({"node2"}, starting_s=15) == []


def test_a_slow_update_of_the_list_in_a_healthy_cluster_is_a_violation():
    (message,) = violations({"node2"}, starting_s=15, condition=None)
    assert message.endswith("although it could use node1")


@pytest.mark.parametrize(
    ("upstreams", "starting_s"),
    [({"node2"}, 3), ({"node1", "node2"}, 15), ({"node3"}, 15), (set(), 15)],
    ids=["a quick start", "a ready instance is listed", "a dead node is listed", "nothing is listed"],
)
def test_any_other_failed_request_is_a_violation(upstreams, starting_s):
    (message,) = violations(upstreams, starting_s)
    assert message.endswith("although it could use node1")
