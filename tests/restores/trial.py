"""Restore the site to random moments, check each result, and count."""

import contextlib
import random
import time
from collections import Counter, defaultdict

from manor.cli.demo.wait import WaitTimeout
from tests.restores import gaps, oracle
from tests.restores.clients import now_ms
from tests.restores.oracle import Wrong
from tests.restores.plan import Moment, read_advice, read_promises
from tests.restores.site import DATA, UPLOADS, VOLUMES, WITHIN_S, delete_replaced
from tests.waiting import wait_until

_SURVEYED_MOMENTS = 2000


class Trial:
    """`is_first_release`: manor 1.0.0 takes whole seconds, and in a gap restores an earlier moment with a warning.

    Attributes:
        wrong: what was found, each with its step.
        moves: when each volume's moves ended.
    """

    def __init__(self, site, seed, *, is_first_release=False):
        self.site = site
        self.rng = random.Random(seed)
        self.step = self.restores = 0
        self.wrong = []
        self.moves = defaultdict(list)
        self._seed = seed
        self._is_first_release = is_first_release
        self._events = []
        self._faults = Counter()
        self._drawn = Counter()  # by the cause of their gap
        self._covered_since = site.await_coverage()
        self._spans = site.spans()
        self._timelines = [site.timeline()]
        self._began_at = time.monotonic()

    def inject(self, fault):
        self._begin_step(fault.__name__)
        self._faults[fault.__name__] += 1
        fault(self)
        self._await_writes()

    @contextlib.contextmanager
    def event(self, cause):
        """Record what may cause a gap. It lasts until the site acknowledges writes again."""
        since = now_ms()
        yield
        self._await_writes()
        self._events.append(gaps.Event(cause, since, now_ms()))

    def draw_moment(self, since=0):
        def uptimes():
            return self.site.database.ledger.uptimes(max(since, self._covered_since))

        (moment,) = gaps.draw_moments(self.rng, wait_until(uptimes, "acknowledged writes", WITHIN_S))
        second = moment - moment % 1000
        return Moment(second, second + 999) if self._is_first_release else Moment(moment, moment)

    def restore(self, moment, *, may_fail=False, is_aimed=False, on_line=lambda line: None):
        """Restore a moment, or an advised one if it is in a gap. `is_aimed`: it is no sample of all moments."""
        status, output = self._attempt(moment, on_line)
        advice = read_advice(output) if status == 1 else []
        is_in_gap = bool(advice) or (status == 0 and self._falls_short(moment, output))
        if advice:
            status, output = self._attempt(self.rng.choice(advice), on_line)
        if status != 0 and not may_fail:
            self._note([Wrong("advised moment failed" if advice else "failed", output.strip().rpartition("\n")[2])])
        if not is_aimed and (is_in_gap or status == 0):
            cause = gaps.cause_of_gap(moment.last, self._spans, self._events, VOLUMES)
            self._drawn[("other" if cause == gaps.COVERED else cause) if is_in_gap else gaps.COVERED] += 1

    def _attempt(self, moment, on_line):
        self._begin_step(f"restore --at {moment}")
        site, swaps = self.site, []
        wait_until(lambda: now_ms() > moment.last, "the end of that second")

        def follow(line):
            on_line(line)
            if "stopping the services" in line:  # or the node would give the connections 5 s to drain
                for client in site.clients:
                    client.disconnect()
            elif "the previous content is kept" in line:
                swaps.append(now_ms())

        with site.database.bound_to_history(), site.uploads.bound_to_history():
            status, output = site.run("backup", "restore", "shop", "--at", str(moment), "--yes", on_line=follow)
            if status == 0:
                site.hang_up()
            with site.database.paused() as rows, site.uploads.paused() as files:
                states = {site.database.ledger: rows, site.uploads.ledger: files}
                if status == 0:
                    self.restores += 1
                    stopped_at = site.database.acknowledged_sent_at
                    self._note(self._check(moment, read_promises(output), rows, files))
                    for ledger, state in states.items():
                        ledger.begin_history(state, now_ms())
                else:
                    print(f"    {output.strip().splitlines()[-1]}", flush=True)
                    changes = [ledger.observe(state, now_ms()) for ledger, state in states.items()]
                    self._note(Wrong("changed by a failed restore", change) for change in changes if change)
        if status == 0:
            self._events.append(gaps.Event("restore", stopped_at, min(swaps, default=now_ms())))
            self._await_stream(stopped_at)
            delete_replaced(site.cluster, VOLUMES)
        self._await_writes()
        return status, output

    def _check(self, moment, promises, rows, files):
        site = self.site
        timeline = site.timeline()
        yield from oracle.check_timeline(timeline, self._timelines)
        self._timelines.append(timeline)
        volumes = VOLUMES if moment.last >= self._covered_since else [DATA]  # an advised moment can be that early
        if left_out := [volume for volume in volumes if volume not in promises]:
            yield Wrong("volume not restored", f"the plan names no moment for {left_out[0]}")
            return
        if promises[DATA].reaches.last < moment.first and not self._is_first_release:
            yield Wrong("gap not refused", f"the database reaches {promises[DATA].reaches}")
        yield from oracle.check_database(site.database.ledger, rows, moment, promises[DATA])
        if UPLOADS in promises:
            yield from oracle.check_files(site.uploads.ledger, files, moment, promises[UPLOADS], self.moves[UPLOADS])

    def _falls_short(self, moment, output):
        promise = read_promises(output).get(DATA)
        return promise is not None and promise.reaches.last < moment.first

    def _await_stream(self, since):
        try:
            self._spans = self.site.await_stream(since)
        except WaitTimeout as error:
            self._note([Wrong("streaming not resumed", str(error))])

    def _await_writes(self):
        self.site.await_writes()
        for client in self.site.clients:
            while client.losses:
                self._note([Wrong("live data changed", client.losses.pop(0))])

    def _begin_step(self, text):
        self.step += 1
        print(f"{time.strftime('%X')} {self.step:4} {text}", flush=True)

    def _note(self, found):
        """Keep the first finding of each kind."""
        for wrong in {wrong.kind: wrong for wrong in reversed(list(found))}.values():
            print(f"    WRONG: {wrong.kind}: {wrong.detail}", flush=True)
            self.wrong.append((self.step, wrong))

    def describe_counts(self):
        kinds = {(step, wrong.kind) for step, wrong in self.wrong}
        with_wrong_data = {step for step, kind in kinds if kind.startswith(("rows", "settings", "files"))}
        seconds = (time.monotonic() - self._began_at) / max(self.restores, 1)
        uptimes = self.site.database.ledger.uptimes(self._covered_since)
        moments = gaps.draw_moments(random.Random(self._seed), uptimes, _SURVEYED_MOMENTS) if uptimes else []
        surveys = {"requested": self._drawn}
        for name, volumes in (("listed", VOLUMES), ("listed for the database", [DATA])):
            surveys[name] = gaps.survey(moments, self._spans, self._events, volumes)
        lines = [
            f"seed {self._seed}: {self.restores} restores, {seconds:.1f} s each; faults: {_listed(self._faults)}",
            f"wrong: {len({step for step, _ in kinds})} steps, {len(with_wrong_data)} of them with wrong data;"
            f" by kind: {_listed(Counter(kind for _, kind in kinds))}",
        ]
        for name, counts in surveys.items():
            causes = Counter({cause: count for cause, count in counts.items() if cause != gaps.COVERED})
            share = f"{causes.total()} of {counts.total()} ({100 * causes.total() / max(counts.total(), 1):.1f} %)"
            lines.append(f"moments in a gap, {name}: {share}; by cause: {_listed(causes)}")
        return "\n".join(lines)


def _listed(counts):
    return ", ".join(f"{count} {name}" for name, count in sorted(counts.items())) or "none"
