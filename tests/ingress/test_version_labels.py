"""When the runner replaces itself to drop old series."""

import math

from manor.ingress.runner import RETIRED_VERSIONS_MAX, VersionLabels


def test_it_waits_for_a_gap_between_releases_until_it_has_too_many_labels():
    labels = VersionLabels()
    delays = []
    for number in range(RETIRED_VERSIONS_MAX + 2):
        labels.record({"shop/web": f"v{number}"}, now=number)
        delays.append(labels.replace_at - number)
    assert delays == [math.inf] * 16 + [90] * 15 + [0]
