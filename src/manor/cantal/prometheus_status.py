"""The Prometheus API's `/api/v1/status/*` endpoints. They describe the queried agent, not the cluster."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import urlsplit

import yaml

from manor.cantal.agent_config import ConfigDirectory
from manor.cantal.archive.archive import Archive
from manor.cantal.integrations.scrape import ScrapeConfig
from manor.cantal.prometheus_api import Arguments, add_routes, parse_limit
from manor.cantal.prometheus_json import go_duration, rfc3339, success
from manor.cantal.promql.syntax import NAME
from manor.cantal.store.store import Store
from manor.http.service import Service


class StatusApi:
    """The request handlers. `flags` is the parsed command line, and `config` returns the current configuration."""

    def __init__(
        self,
        store: Store,
        flags: Mapping[str, Any],
        config: Callable[[], ConfigDirectory],
        archive: Archive | None = None,
    ) -> None:
        self._retention = go_duration(max(store.keep_history_ms, archive.keep_ms if archive else 0) / 1000)
        self._store = store
        self._flags = flags
        self._config = config
        self._started = time.time()

    def mount(self, service: Service) -> None:
        handlers = {"flags": self.flags, "config": self.config, "runtimeinfo": self.runtime_info, "tsdb": self.tsdb}
        add_routes(service, {f"status/{name}": handler for name, handler in handlers.items()})

    async def flags(self, _arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        """Return the agent's flags, and Prometheus's names for the settings that clients look up."""
        flags = {name.replace("_", "-"): _flag_text(value) for name, value in self._flags.items()}
        flags["storage.tsdb.retention.time"] = self._retention
        flags["keep-history"] = go_duration(self._store.keep_history_ms / 1000)
        flags["query.timeout"] = go_duration(self._config().agent.query.timeout)
        return success(flags)

    async def config(self, _arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        """Summarise the configuration in the shape of prometheus.yml, without credentials."""
        jobs = [
            {
                "job_name": config.job or file.partition(".")[0],
                "scrape_interval": go_duration(config.interval),
                "scrape_timeout": go_duration(config.timeout),
                "static_configs": [{"targets": [urlsplit(url).netloc for url in config.targets]}],
            }
            for file, config in self._config().exchange.items()
            if isinstance(config, ScrapeConfig)
        ]
        document = {"global": {"scrape_interval": go_duration(self._store.interval_ms / 1000)}, "scrape_configs": jobs}
        return success({"yaml": yaml.safe_dump(document)})

    async def runtime_info(self, _arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        return success(
            {
                "startTime": rfc3339(self._started),
                "serverTime": rfc3339(time.time()),
                "hostname": socket.gethostname(),
                "CWD": os.readlink("/proc/self/cwd"),
                "reloadConfigSuccess": not self._config().problems,
                "lastConfigTime": rfc3339(self._config().loaded_at),
                "storageRetention": self._retention,
                "goroutineCount": len(asyncio.all_tasks()) + threading.active_count(),
            }
        )

    async def tsdb(self, arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        return success(await asyncio.to_thread(self._cardinality, parse_limit(arguments) or 10))

    def _cardinality(self, limit: int) -> dict[str, Any]:
        def top(counts: Mapping[str, int]) -> list[dict[str, Any]]:
            return [{"name": name, "value": count} for name, count in Counter(counts).most_common(limit)]

        table, times, contents = self._store.table, self._store.view().times.tolist() or [0], self._store.contents()
        labels = {name: table.cardinalities(name) for name in table.label_names()}
        pairs = {f"{name}={value}": count for name, values in labels.items() for value, count in values.items()}
        return {
            "headStats": {
                "numSeries": len(table),
                "numLabelPairs": len(pairs),
                "chunkCount": len(contents.unsealed.ids) + sum(len(chunk.ids) for chunk in contents.sealed),
                "minTime": times[0],
                "maxTime": times[-1],
            },
            "seriesCountByMetricName": top(labels.get(NAME, {})),
            "labelValueCountByLabelName": top({name: len(values) for name, values in labels.items()}),
            "memoryInBytesByLabelName": top({name: sum(map(len, values)) for name, values in labels.items()}),
            "seriesCountByLabelValuePair": top(pairs),
        }


def _flag_text(value: object) -> str:
    match value:
        case None:
            return ""
        case bool():
            return str(value).lower()
        case bytes():
            return value.hex()
        case list():
            return ",".join(map(str, value))
    return str(value)
