"""Invariants 1 to 5; the sixth is in `leaks.py`. Each check yields (time, message) for the episode that just ended."""

import itertools
import re
import time
from collections import Counter

from manor.cli.demo.load_generator import BALANCER_PORT
from manor.http.client import Client
from tests.chaos.faults import CORRECTION_HEARD_S
from tests.chaos.observer import SAMPLE_EVERY_S
from tests.chaos.operators import COMMAND_WITHIN_S
from tests.chaos.testbed import INSTANCES
from tests.chaos.traffic import WITHIN_S
from tests.waiting import NODE_ERRORS, wait_until

DATA = ("/var/lib/guestbook/database/data", "/var/lib/manor/volumes/counter/visits")
TICK_PERIOD_S = 10
NOTICED_WITHIN_S = 10  # a node that is off
CLEARED_WITHIN_S = 60
CLOCK_NAMED_WITHIN_S = 4
JOURNAL_WITHIN_S = 10  # after a boot
DELAYING_CONDITIONS = ("daemon", "off", "network", "disk", "upgrade", "clock")
_SILENCING = ("daemon", "off", "network", "disk", "memory", "upgrade")
# These describe the past, or the host whose CPUs and memory the nodes see.
LASTING = {"update_rolled_back", "job_failed", "crash_loop", "layer_in_memory", "cpu_high", "memory_low"}
NEVER_TRUE = {"role_frozen", "release_unusable", "daemon_missing", "node_drained", "version_skew"}


# 1. Availability


def can_serve(run, sample, request):
    """Return the nodes with a ready instance that reaches the data, and that the request's node reaches."""
    if request.project == "site":
        entries = sample.hosts("balancer/nginx")
        stores = {node for node in sample.hosts("database/postgres") if not run.had("disk", node, sample.at, sample.at)}
    else:
        entries, stores = sample.ingress, sample.hosts("counter/store")
    return {
        web
        for web, store in itertools.product(sample.hosts(f"{request.project}/web"), stores)
        if request.node in entries and sample.connects(request.node, web) and sample.connects(web, store)
    }


def _is_usable(run, samples, request, web):
    """While lithos or verwalter is paused, a node has only the routes that it had time to learn before."""
    for daemon, node in itertools.product(("lithos", "verwalter"), {request.node, web}):
        if node == request.node or request.project == "counter":  # the site reaches its database without a route
            for pause in run.had(f"{daemon} paused", node, request.at, request.at + WITHIN_S):
                samples = samples + run.observer.between(pause.start - WITHIN_S, pause.start)
    return all(web in can_serve(run, sample, request) for sample in samples)


def waits_at_an_open_socket(samples, node):
    """Return whether a node's load balancer listed only starting or hung instances, for half of a request's time.

    Their sockets accept connections, so nginx does not go on to its last resort. Only a leader can correct its list.
    """

    def is_waiting(sample):
        first = sample.upstreams.get(node, set())
        listed = [one for one in sample.instances if one.service == "site/web" and one.node in first]
        return bool(listed) and not any(one.ready for one in listed)

    periods = (list(period) for waiting, period in itertools.groupby(samples, is_waiting) if waiting)
    return any(period[-1].at - period[0].at >= WITHIN_S / 2 for period in periods)


def may_have_stale_list(run, request):
    """Return whether a fault of a daemon, a node or the network may have held up the load balancers' lists."""
    suspects = itertools.product(DELAYING_CONDITIONS, run.bed.nodes)
    return any(run.had(name, node, request.at - WITHIN_S, request.at + WITHIN_S) for name, node in suspects)


def availability(run, episode):
    requests, run.traffic.requests = run.traffic.requests, []
    run.totals["requests"] += len(requests)
    for one in requests:
        what = f"a request for {one.project} to {one.node} failed ({', '.join(one.errors) or 'no response'})"
        if not one.ok:
            run.totals["failed requests"] += 1
            samples = run.observer.between(one.at - SAMPLE_EVERY_S, one.at + WITHIN_S)
            usable = [web for web in run.bed.nodes if samples and _is_usable(run, samples, one, web)]
            around = run.observer.between(one.at - WITHIN_S, one.at + WITHIN_S)  # a backlog outlasts its cause
            may_wait = one.project == "site" and may_have_stale_list(run, one)
            if usable and may_wait and waits_at_an_open_socket(around, one.node):
                run.totals["requests that waited at an open socket"] += 1
            elif usable:
                yield one.at, f"{what} for {WITHIN_S:.0f} s, although it could use {', '.join(sorted(usable))}"
                continue
        if episode.is_planned and one.at >= run.began and (one.errors or not one.ok):
            # Draining a node stops the site's load balancer too: the operator sends no clients there.
            is_drained = run.had("drained", one.node, one.at - WITHIN_S, one.at + WITHIN_S)
            if one.project != "site" or not is_drained:
                yield one.at, f"{what} during planned changes"


# 2. Durability


def durability(run, episode):
    acknowledged = set(run.traffic.acknowledged)
    site = Client(f"{run.bed.nodes['node1'].address}:{BALANCER_PORT}")
    (stored,) = wait_until(
        lambda: [site.get("/rows")], "reading the rows", within_s=30, tolerate=NODE_ERRORS
    )  # there may be none
    run.totals["acknowledged rows"] = len(acknowledged)
    if lost := acknowledged - set(stored):
        run.traffic.acknowledged -= lost
        yield time.time(), f"{len(lost)} of {len(acknowledged)} acknowledged rows are missing"
    for path in DATA:
        if len(holders := [name for name, node in run.bed.nodes.items() if node.path(path).exists()]) != 1:
            yield time.time(), f"{path} is on {holders}, not on exactly one node"


# 3. Exclusivity


def exclusivity(run, episode):
    occasions = {}
    for line in (run.bed.ledger / "starts").read_text().splitlines():
        at, node, name, code, company = line.split()
        at, occasion = float(at), code
        if name == "tick":  # its occasion is in the id of the job that this node's verwalter started last
            jobs = dict(run.observer.jobs).items()
            ids = [(when, id) for (host, id), when in jobs if host == node and ".tick." in id and when <= at]
            occasion = int(max(ids)[1].rpartition(".")[2]) // TICK_PERIOD_S if ids else at
        if run.began <= at < time.time() - 2 * SAMPLE_EVERY_S:
            run.totals[f"runs of {name}"] += 1
            if company != "alone":
                yield at, f"{name} started on {node} while it was running already"
            if (name, occasion) in occasions:
                yield at, f"{name} ran for {occasion} on {occasions[name, occasion]}, and again on {node}"
        occasions[name, occasion] = node
    for sample in run.observer.between(run.began, time.time()):
        counts = Counter(one.service for one in sample.instances)
        if twice := [name for name in ("database/postgres", "counter/store") if counts[name] > 1]:
            yield sample.at, f"{twice[0]} ran twice at once"
            return


# 4. Truthfulness


def logged_causes(run, episode):
    events = run.bed.timeline.since(run.began)
    for at, source, text in events:
        if text.startswith("Traceback") or "this is a bug" in text or (" | Traceback" in text and "lithos" in source):
            yield at, f"{source} logged an unexpected exception"
        if re.search(r"Main process exited, code=(exited|dumped)", text):
            node = source.split()[0]
            if not any(run.had(cause, node, at - 5, at) for cause in ("disk", "upgrade")):
                yield at, f"{source}: {text}"
    exits = {(source, *found.groups()) for _, source, text in events if (found := re.search(_EXIT, text))}
    samples = run.observer.between(run.began, time.time() - 4 * SAMPLE_EVERY_S)
    yield from _unread_journals(run, samples)
    last_seen = {one[:4]: sample.at for sample in samples for one in sample.instances}
    for (node, boot, name, pid), at in last_seen.items():
        # lithos has handled the exit once it shows a successor. Until then, a power loss may come first.
        successors = (
            sample.at
            for sample in samples
            if sample.at > at and any(one[:3] == (node, boot, name) for one in sample.instances)
        )
        if (restarted := next(successors, None)) is not None:
            run.totals["restarts"] += 1
            is_excused = run.had("disk", node, at, restarted) or run.had("off", node, restarted, restarted + 1)
            if (f"{node} lithos", name, str(pid)) not in exits and not is_excused:
                yield at, f"{name} (pid {pid}) restarted on {node} without a logged cause"


def _unread_journals(run, samples):
    """The checks above see nothing if the harness has lost a node's journal, so each boot must show in it."""
    for name in run.bed.nodes:
        for off in run.had("off", name, run.began, time.time()):
            until = off.end + JOURNAL_WITHIN_S
            boots = {sample.boots.get(name) for sample in samples if off.end < sample.at < until}
            if len(boots) == 1 and None not in boots and samples[-1].at > until:
                sources = {source for at, source, _ in run.bed.timeline.since(off.start) if at < until}
                if f"{name} systemd" not in sources:
                    yield off.end, f"the harness did not read the journal of {name} after its boot"


_EXIT = r'Container "(\S+)" \(pid: (\d+)\) \w'


def reported_problems(run, episode):
    reports, run.observer.reports = run.observer.reports, []
    run.totals["problem lists"] += len(reports)
    causes = {"node_dead": ("off", "network", "daemon"), "disk_full": ("disk",)}
    for at, asked, problems in reports:
        for one in problems:
            possible = causes.get(one["kind"])
            is_unfounded = possible and not all(
                any(run.had(cause, node, at - CLEARED_WITHIN_S, at + WITHIN_S) for cause in possible)
                for node in one["nodes"]
            )
            if is_unfounded or one["kind"] in NEVER_TRUE:
                yield at, f"{asked} reported something false: {one['message']}"
        yield from _clock_reports(run, at, asked, problems)
        if any(one["kind"] == "no_leader" or one["subject"] == "leader" for one in problems):
            continue  # it says that it does not know
        samples = run.observer.between(at - NOTICED_WITHIN_S, at + WITHIN_S)
        for node in run.bed.nodes:
            if not any(node in sample.boots for sample in samples) and all(
                node not in one["nodes"] for one in problems
            ):
                yield at, f"{asked} did not report that {node} was off"


def _clock_reports(run, at, asked, problems):
    """A node must name its own wrong clock, unless another fault keeps it from the leader. No right one is blamed."""
    named = [one for one in problems if one["kind"] == "clock_skew"]
    for one in named:
        is_possible = any(run.had("clock", node, at - WITHIN_S, at + WITHIN_S) for node in one["nodes"])
        has_few_clocks = any(
            run.had(cause, node, at - CLEARED_WITHIN_S, at) for cause in _SILENCING for node in run.bed.nodes
        )
        if one["severity"] == "critical" and not is_possible and not has_few_clocks:
            yield at, f"{asked} reported something false: {one['message']}"
    start, end = at - CLOCK_NAMED_WITHIN_S, at + 1 + CORRECTION_HEARD_S
    is_wrong = any(jump.start < start and end < jump.end for jump in run.had("clock", asked, start, end))
    if is_wrong and not any(
        run.had(cause, node, start - WITHIN_S, end) for cause in _SILENCING for node in run.bed.nodes
    ):
        run.totals["problem lists of a wrong clock"] += 1
        if not any(asked in one["nodes"] for one in named):
            yield at, f"{asked} did not report its wrong clock"


def remaining_problems(run):
    """Once the cluster has recovered, a problem is a false report."""
    for one in run.bed.book.verwalter("node1").get("/v1/problems")["problems"]:
        if one["kind"] not in LASTING:
            yield f"still reported: {one['message']}"


def command_results(run, episode):
    commands, run.operators.commands = run.operators.commands, []
    for role in ("site", "counter"):
        yield from _results(run, episode, role, [command for command in commands if command.role == role])


def _results(run, episode, role, commands):
    deployments = [one for one in commands if one.words[1] in ("deploy", "rollback")]
    final = _codes(role, [run.observer.sample()])
    if len(final) > 1:
        yield time.time(), f"instances run different releases: {final}"
    for one in commands:
        name = f"`{' '.join(one.words[:3])}` {one.code or ''}"
        if one.ended - one.began >= COMMAND_WITHIN_S:
            yield one.began, f"{name} did not end within {COMMAND_WITHIN_S} s"
        if one.status == 0 and one.must_fail:
            yield one.ended, f"{name} succeeded with bad input"
        others = [other for other in deployments if other is not one]
        is_last = all(other.ended < one.began for other in others)
        if is_last and one.words[1] == "rollback" and (target := re.search(r"rolling back to (\S+)", one.output)):
            version = run.bed.book.role_info("site").version
            has_verdict = one.status == 0 or re.search("is over, but|was rolled back|has failed: ", one.output)
            if has_verdict and (one.status == 0) != (version == target[1]):
                yield one.ended, f"the rollback to {target[1]} exited with {one.status}, but {version} runs"
        if one.code is None or one.status < 0:
            continue
        if one.status == 0:
            run.totals["successful deployments"] += 1
            if one.code not in _codes(role, run.observer.between(one.began, one.ended + 2 * SAMPLE_EVERY_S)):
                yield one.ended, f"{name} succeeded, but no ready instance had its code"
            elif is_last and final != {one.code}:
                yield one.ended, f"{name} succeeded last, but the cluster runs {final}"
        elif "instances keep failing" in one.output and not _may_have_crashed(run, role, one.began, one.ended):
            yield one.ended, f"{name} was rolled back for crashes, but no instance crashed"
        elif "was rolled back" in one.output and is_last and one.code in final:
            yield one.ended, f"{name} reported a rollback, but its code runs"
        elif episode.is_planned and not one.must_fail and not others:
            yield one.ended, f"{name} failed without any fault"


def _may_have_crashed(run, role, start, end):
    """Whether lithos logged a failure of the role's `web`, or a node may have lost that line."""
    texts = [text for at, _, text in run.bed.timeline.since(start) if at <= end + WITHIN_S]
    is_logged = any(re.search(f'ERROR.* "{role}/web', text) and not text.endswith("code 0") for text in texts)
    return is_logged or any(run.had(cause, node, start, end) for cause in ("disk", "off") for node in run.bed.nodes)


def _codes(role, samples):
    instances = (one for sample in samples for one in sample.instances if one.name.startswith(f"{role}/"))
    return {one.code for one in instances if one.ready and one.code}


# 5. Convergence


def silent_jobs(run):
    """After the last correction of a clock, the scheduled job runs again."""
    jumps = [jump for node in run.bed.nodes for jump in run.had("clock", node, run.began, time.time())]
    starts = (line.split() for line in (run.bed.ledger / "starts").read_text().splitlines())
    last_tick = max((float(at) for at, _, name, *_ in starts if name == "tick"), default=0)
    if any(last_tick < jump.end + TICK_PERIOD_S for jump in jumps):
        yield "the scheduled job has not run since a clock was corrected"


def divergence(run):
    """Yield what keeps the cluster from being as declared."""
    book, instances = run.bed.book, run.observer.sample().instances
    if Counter(one.service for one in instances) != INSTANCES or not all(one.ready for one in instances):
        yield "instances: " + ", ".join(
            f"{one.node} {one.name}{'' if one.ready else ' (not ready)'}" for one in instances
        )
        return
    book.election()
    if len({book.verwalter(name).get("/v1/status")["schedule_id"] for name in run.bed.nodes}) != 1:
        yield "the nodes have different schedules"
    for name, role in book.verwalter("node1").get("/v1/roles").items():
        recovering = sum(loop["between_crashes"] for loop in role.get("crash_loops", {}).values())  # see LASTING
        if role["update"] or role["ready"] + recovering != role["wanted"]:
            yield f"{name}: {role['ready']} of {role['wanted']} ready, update: {role['update']}"
