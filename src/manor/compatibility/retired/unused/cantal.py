"""Released names of `manor.cantal` that manor no longer uses."""

from __future__ import annotations

import numpy as np

from manor.cantal.gossip.settings import BUCKETS
from manor.cantal.promql.arrays import Samples, Times
from manor.cantal.promql.windows import Result, latest_samples


def bucket_of(member: bytes) -> int:
    return member[15] % BUCKETS


def newest_values(samples: Samples, moments: Times, patience: Times) -> tuple[Result, Times]:
    """Evaluate an instant selector: return the latest samples and their timestamps.

    A sample is absent if it is a stale marker or older than the lookback delta (`patience`).
    """
    result, measured = latest_samples(samples, moments, patience)
    return result, np.broadcast_to(measured, result.values.shape)
