"""A Compose project on simulated nodes, with simulated traffic in a real cantal store that answers the queries."""

import copy
import functools
from collections import Counter

import numpy as np

from manor.cantal.promql.engine import Evaluation, Steps
from manor.cantal.promql.syntax import parse
from manor.cantal.store.series import Columns, SeriesTable, labels_of
from manor.cantal.store.store import Store
from manor.model.ingress.hangs import HUNG, STALLED
from manor.model.ingress.outcomes import METRIC, OUTCOMES, REFUSALS_METRIC
from manor.model.role_state import read_role_state
from manor.model.schedule import found_at
from manor.model.schedule_parts import Schedule
from tests.verwalter.scheduler.simulated_cluster import answer_to, edit_input, simulate

SAMPLE_MS = 2_000
REQUESTS = 40  # in each sample
FIRST = {
    "project": {"name": "shop", "kind": "compose"},
    "daemons": {name: {"image": f"{name}.v1"} for name in ("web", "worker", "db", "admin")},
    "role": {"daemons": {"web": {"instances": 2, "after": ["db"]}, "db": {}}},
}
parse_once = functools.cache(parse)


class WatchedProject:
    """`failing` (a share of requests) and `crashing` (every so many seconds) are by image, or by service.

    With `data`, the nodes observe the project's data. It has the fields of their responses, and None silences them.
    While `web_outcomes` lasts, it yields the outcomes of `web` in each sample.
    """

    def __init__(self, first=FIRST, failing=(), crashing=(), data=None):
        self.data = data
        self._observes_data = data is not None
        self.play = simulate("schema: 1\nroles: {}", "nodes: {n: {count: 3}}")
        self.play.runtime["shop"] = {"v1": first}
        self.failing, self.crashing = dict(failing), dict(crashing)
        self.web_outcomes = iter(())
        self.counters = ["crashes"]
        self.edit = lambda document: None
        self._store, self._totals = Store(SeriesTable(1000), SAMPLE_MS, 3_600_000), Counter()
        self._sampled_at = self.play.now
        edit_input(self.play, self._answer)
        self.run(40)

    @property
    def state(self):
        return read_role_state(self.play.schedule["state"]["shop"])

    @property
    def verdict(self):
        return self.state.watch.verdict

    def act(self, action, **options):
        answer = answer_to(self.play, role="shop", action=action, **options)
        assert answer["ok"], answer

    def deploy(self, version, *changed, role=(), **keys):
        release = copy.deepcopy(self.play.runtime["shop"][self.state.version]) | keys
        release["role"].update(role)
        for service in changed:
            release["daemons"][service]["image"] = f"{service}.{version}"
        self.play.runtime["shop"][version] = release
        self.act("start_update", version=version)

    def run(self, seconds):
        """Returns the current version."""
        list(self.play.rounds(seconds / 60))
        return self.state.version

    def _answer(self, document):
        while self._sampled_at + SAMPLE_MS <= self.play.now:
            self._sampled_at += SAMPLE_MS
            self._sample(self._sampled_at)
        for name, text in (self.play.schedule or {}).get("query_metrics", {}).items():
            evaluation = Evaluation(self._store.view(), Steps(self.play.now, self.play.now), subquery_step_ms=SAMPLE_MS)
            vector = evaluation.answer(parse_once(text)).value
            rows = zip(vector.labels, vector.values[:, 0].tolist(), vector.present[:, 0], strict=True)
            document["metrics"][name] = [{"labels": dict(labels), "value": value} for labels, value, has in rows if has]
        if self._observes_data:
            self._respond_to_data_requests(document)
        self.edit(document)

    def _respond_to_data_requests(self, document):
        requests = found_at(self.play.schedule, "network", "data_requests") or {}
        open_ids = {name: request["id"] for name, request in requests.items() if "id" in request}
        responses = {} if self.data is None else {name: {"id": id, **self.data} for name, id in open_ids.items()}
        volumes = [key.partition("/")[2] for key in found_at(self.play.schedule, "state", "_cluster", "volumes") or ()]
        for host, node in document["nodes"].items():
            if node.get("report"):
                node["report"]["data_observations"] = responses
                pins = Schedule(self.play.schedule or {}).pins
                here = [name for name in volumes if pins[f"shop/{name}"].host == host]
                node["report"]["sandboxes"].get("shop", {})["volumes"] = here

    def _sample(self, now):
        shares = {"web": [], "admin": []}
        for machine in self.play.machines.values():
            for name, instance in machine.instances.items():
                process = name.removeprefix("shop/").partition(".")[0]
                service = process[:-2]
                if service in shares and instance.ready_at <= now:
                    shares[service].append(self.failing.get(instance.image, self.failing.get(service, 0)))
                every_ms = 1000 * self.crashing.get(instance.image, self.crashing.get(service, 10**9))
                has_crashed = now - instance.since >= every_ms and (now - instance.since) % every_ms < SAMPLE_MS
                for counter in self.counters:
                    self._totals[labels_of(f"lithos_{counter}_total", sandbox="shop", process=process)] += has_crashed
        for service, found in shares.items():
            if found or (self.play.schedule and not self.state.unproven):
                errors = round(REQUESTS * np.mean(found or [1]))
                counts = Counter(ok=REQUESTS - errors, error=errors)
                if service == "web":
                    counts = next(self.web_outcomes, counts)
                for outcome in (*OUTCOMES, HUNG, STALLED):
                    self._totals[labels_of(METRIC, role="shop", daemon=service, outcome=outcome)] += counts[outcome]
                self._totals[labels_of(REFUSALS_METRIC, role="shop", daemon=service)] += counts["refused"]
        ids = Columns(list(self._totals)).ids(self._store.table)
        self._store.append(now, ids, np.array(list(self._totals.values()), float))
        self._store.seal_full()
