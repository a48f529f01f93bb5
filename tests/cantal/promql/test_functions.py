"""PromQL's functions on single values."""

from datetime import UTC, datetime

import numpy as np
import pytest

from manor.cantal.promql.functions import BY_MOMENT

PARTS = {
    "minute": 45, "hour": 13, "day_of_week": 2, "day_of_month": 29, "day_of_year": 60, "days_in_month": 29,
    "month": 2, "year": 2028,
}  # fmt: skip


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("name", PARTS)
def test_the_parts_of_a_date(name):
    moments = np.array([datetime(2028, 2, 29, 13, 45, tzinfo=UTC).timestamp(), np.nan])
    np.testing.assert_array_equal(BY_MOMENT[name](moments), [PARTS[name], np.nan])
