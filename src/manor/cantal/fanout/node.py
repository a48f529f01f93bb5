"""Execute requests on the local store, with bounded concurrency and deadlines."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import Any, Final, TypeVar

import numpy as np

from manor.cantal import exposition
from manor.cantal.archive.archive import Archive
from manor.cantal.archive.evaluation import ArchiveEvaluation
from manor.cantal.archive.reader import Reader, archived_metric
from manor.cantal.fanout.messages import NodeRequest, NodeResponse, QueryPart, table_of, tables_of
from manor.cantal.promql.arrays import Labels, Mask, Vector, empty
from manor.cantal.promql.diagnostics import Annotations, QueryFailed, QueryTimeout
from manor.cantal.promql.engine import SUBQUERY_STEPS_MAX, Evaluation, QueryResult, Steps
from manor.cantal.promql.syntax import Aggregation, BadQuery, Call, Expression, Matching, Selector, parse
from manor.cantal.store.chunk import CHUNK_TICKS
from manor.cantal.store.store import Store, View

T = TypeVar("T")

AT_ONCE: Final = 4  # concurrent queries; time in the queue counts towards the timeout
CHEAP_SAMPLES_MAX: Final = 4000
SERIES_MAX: Final = 50_000


class Worker:
    """The query thread pool. Deadlines use the event loop's clock."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()  # queries by result
        self.seconds = 0.0
        self._free = asyncio.Semaphore(AT_ONCE)
        self._threads = ThreadPoolExecutor(AT_ONCE, thread_name_prefix="query")

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def run(self, work: Callable[[Callable[[], None]], T], deadline: float, *, inline: bool = False) -> T:
        """Run `work`, passing it a function that it must call periodically and that raises QueryTimeout.

        With `inline` it runs on the event loop, because two thread switches cost more than a cheap query.
        """
        late = QueryTimeout("query timed out in expression evaluation")
        ends_at = time.monotonic() + deadline - asyncio.get_running_loop().time()

        def check() -> None:
            if time.monotonic() > ends_at:
                raise late

        def timed() -> T:
            began = time.thread_time()
            try:
                return work(check)
            finally:
                self.seconds += time.thread_time() - began

        result = "success"
        try:
            if inline:
                return timed()
            async with asyncio.timeout_at(deadline):
                await self._free.acquire()
            try:
                return await asyncio.get_running_loop().run_in_executor(self._threads, timed)
            finally:
                self._free.release()
        except TimeoutError as error:
            result = "timeout"
            raise late from error
        except (QueryFailed, BadQuery) as error:
            result = "timeout" if isinstance(error, QueryTimeout) else "error"
            raise
        finally:
            self.counts[result] += 1


def is_cheap(store: Store, expression: Expression, steps: Steps, lookback: int | None) -> bool:
    """Return whether a query reads so little that it cannot stall the event loop."""
    if isinstance(expression, Aggregation) and expression.parameter is None:
        expression = expression.inner
    if isinstance(expression, Call) and expression.function in ("rate", "irate", "increase"):
        expression = expression.arguments[0]
    if not isinstance(expression, Selector) or len(expression.matchers) > 8:
        return False
    if not all(matcher.how is Matching.EQUAL and matcher.text for matcher in expression.matchers):
        return False
    span = steps.end - steps.start
    ticks = (span + (expression.range_ms or lookback or 0)) // store.interval_ms + CHUNK_TICKS
    return len(store.table.matching(expression.matchers)) * max(ticks, span // steps.step) <= CHEAP_SAMPLES_MAX


def _evaluation(
    view: View, archive: Archive | None, steps: Steps, subquery_step: int, check: Callable[[], None]
) -> Evaluation:
    if archive is None:
        return Evaluation(view, steps, subquery_step_ms=subquery_step, check=check)
    return ArchiveEvaluation(archive, view, steps, subquery_step_ms=subquery_step, check=check)


def evaluate(
    store: Store,
    expression: Expression,
    steps: Steps,
    *,
    lookback: int | None,
    subquery_step: int,
    check: Callable[[], None],
    archive: Archive | None = None,
) -> QueryResult:
    """Evaluate a query on the local store. Raises QueryFailed."""
    evaluation = _evaluation(store.view(lookback), archive, steps, subquery_step, check)
    return evaluation.answer(expression)


def part_value(
    store: Store, part: QueryPart, question: NodeRequest, check: Callable[[], None], archive: Archive | None = None
) -> tuple[Vector, Evaluation]:
    """Evaluate a subexpression, leaving metric name removal to the requester."""
    steps = Steps(part.start, part.end, part.step)
    view = store.view(question.lookback)
    evaluation = _evaluation(view, archive, steps, question.subquery_step, check)
    value = evaluation.partial(parse(part.text))
    return (value if isinstance(value, Vector) else empty(len(steps.times()))), evaluation


def execute_request(
    store: Store,
    question: NodeRequest,
    processes: Callable[[], Any],
    check: Callable[[], None],
    archive: Archive | None = None,
) -> NodeResponse:
    """Execute a request locally. Query errors are returned in the response."""
    try:
        if question.kind == "steps":
            if not all(part.step > 0 and part.steps <= SUBQUERY_STEPS_MAX + 1 for part in question.parts):
                raise QueryFailed(f"the request has no steps, or more than {SUBQUERY_STEPS_MAX}")
            found = [part_value(store, part, question, check, archive) for part in question.parts]
            notes = [evaluation.notes for _, evaluation in found]
            return NodeResponse(
                parts=tuple((table_of(vector),) for vector, _ in found),
                warnings=tuple(text for one in notes for text in one.warnings),
                infos=tuple(text for one in notes for text in one.infos),
            )
        if question.kind == "samples":
            part = question.parts[0]
            steps = Steps(part.start, part.start)
            raw = evaluate(
                store, parse(part.text), steps,
                lookback=question.lookback, subquery_step=question.subquery_step, check=check, archive=archive,
            )  # fmt: skip
            assert isinstance(raw.value, tuple)
            return NodeResponse(
                parts=(tables_of(list(raw.value[0]), raw.value[1]),), warnings=tuple(raw.notes.warnings)
            )
        if question.kind == "series":
            archived = _archived_series(archive, question, check) if archive is not None else []
            if question.label is not None:
                return NodeResponse(data=_label_pairs(store, question.parts, question.label) + archived)
            return NodeResponse(data=series_of(store, question.parts, question.limit) + archived)
        if question.kind == "metadata":
            return NodeResponse(data=metadata(store))
        if question.kind == "processes":
            return NodeResponse(data=processes())
    except QueryTimeout as error:
        return NodeResponse(error=("timeout", str(error)))
    except QueryFailed as error:
        return NodeResponse(error=("execution", str(error)))
    except BadQuery as error:
        return NodeResponse(error=("bad_data", str(error)))
    return NodeResponse(error=("unknown", f"unsupported request kind `{question.kind}`"))


def series_of(store: Store, parts: Sequence[QueryPart], limit: int = 0) -> list[Labels]:
    """List the series that match any part within its period, up to `limit`. An empty selector matches all."""
    ids = np.flatnonzero(_selected(store, parts))
    if min(len(ids), limit or len(ids)) > SERIES_MAX:
        raise QueryFailed(f"more than {SERIES_MAX} series match; narrow the selector or set `limit`")
    labels = store.table.labels(ids.tolist())
    return sorted(labels)[:limit] if limit else labels


def _archived_series(archive: Archive, question: NodeRequest, check: Callable[[], None]) -> list[Labels]:
    """List archived series for the parts that name a metric and a start time. The requester removes duplicates."""
    found: set[Labels] = set()
    for part in question.parts:
        selector = parse(part.text) if part.text and 0 < part.start < archive.horizon else None
        if not isinstance(selector, Selector) or not (metric := archived_metric(selector.matchers, archive.node)):
            continue
        reader = Reader(archive, metric, selector.matchers, Annotations(), check)
        for piece in reader.pieces("summary", part.start, part.end, lambda name: question.label in (None, "", name)):
            found.update(piece.labels[row] for row in np.flatnonzero(~np.isnan(piece.values).all(axis=1)))
            if len(found) > SERIES_MAX:
                raise QueryFailed(f"more than {SERIES_MAX} series match; narrow the selector or the period")
    return sorted(found)[: question.limit or None]


def _label_pairs(store: Store, parts: Sequence[QueryPart], label: str) -> list[Labels]:
    """List a label's values, or one value of every label, from the index. Each is shaped like a one-label series."""
    table, selected = store.table, _selected(store, parts)
    if label:
        return [((label, value),) for value in table.values_among(label, selected)]
    return [((name, value),) for name in table.label_names() for value in islice(table.values_among(name, selected), 1)]


def _selected(store: Store, parts: Sequence[QueryPart]) -> Mask:
    view = store.view()
    selected = np.zeros(store.table.capacity, bool)
    for part in parts:
        selector = parse(part.text) if part.text else Selector(())
        if not isinstance(selector, Selector):
            raise BadQuery(f"`{part.text}` is not a series selector")
        selected[view.series_between(selector.matchers, part.start, part.end)] = True
    return selected


def metadata(store: Store) -> dict[str, list[str]]:
    """Family -> type and help."""
    table = store.table
    meanings = dict(table.meanings)
    families = {exposition.family_of(name, meanings) for name in table.texts("__name__")}
    return {family: list(exposition.metadata_of(family, meanings)) for family in sorted(families)}
