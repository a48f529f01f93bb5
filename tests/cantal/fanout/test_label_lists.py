"""Label names and values come from the index, within the requested period."""

import asyncio
import json

import numpy as np

from manor.cantal.fanout import node
from manor.cantal.prometheus_api import PrometheusApi
from manor.cantal.store.series import labels_of
from tests.cantal.fanout.cluster_of_stores import cluster_of, filled


def test_lists_ignore_the_series_limit_and_respect_the_period(monkeypatch):
    monkeypatch.setattr(node, "SERIES_MAX", 10)
    series = [labels_of("brief", pid=str(n)) for n in range(200)]
    one_sample_each = np.where(np.eye(200), 1.0, np.nan)
    stores = {
        "a": filled([labels_of("early", x="1")], np.ones((1, 1)), [1000]),
        "b": filled(series, one_sample_each, [1000 * (n + 1) for n in range(200)]),
    }

    async def check():
        async with cluster_of(stores) as nodes:
            api = PrometheusApi(nodes[0].cluster, query_timeout_s=lambda: 60, now_ms=lambda: 0)

            async def get(handler, name="", **arguments):
                return json.loads(await handler({k: [str(v)] for k, v in arguments.items()}, {"name": name}))["data"]

            assert await get(api.label_values, "__name__") == ["brief", "early"]
            assert await get(api.labels, start=2) == ["__name__", "pid"]
            for start, end in ((1, 5), (50, 190), (61, 120), (70, 70), (300, 400)):
                expected = sorted(str(n) for n in range(200) if start <= n + 1 <= end)
                assert await get(api.label_values, "pid", start=start, end=end) == expected
            assert await get(api.series, limit=1, **{"match[]": "brief"}) == [dict(series[0])]

    monkeypatch.setattr("manor.cantal.fanout.cluster.ANSWER_WITHIN_S", 60)
    monkeypatch.setattr("manor.cantal.fanout.cluster.CONNECT_WITHIN_S", 60)
    asyncio.run(check())
