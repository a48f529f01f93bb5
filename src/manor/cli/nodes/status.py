"""`manor status`: print the cluster's problems, nodes and roles. Exits with 1 if there is a problem."""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

import msgspec

from manor.cli.runner import Command, Context, Parser
from manor.config.display import format_table
from manor.config.errors import ManorError, visible
from manor.deploy.client.clocks import compare_with_this_computer
from manor.deploy.client.conditions.rollout_status import describe_step
from manor.deploy.client.problems import fetch_problems, format_remedy, group_problems
from manor.deploy.client.usage import fetch_usage
from manor.deploy.client.wait import QUICK_S, announce_if_slow, awaited_response, queried_node, retry
from manor.deploy.provision.clusters import Cluster, Host
from manor.http.client import Client, ClientError, Refused
from manor.model.health import usage
from manor.model.quiet_copy import describe_quiet
from manor.model.responses import Kind, NodeInfo, Phase, Problem, RoleInfo, Status, Update
from manor.model.views.backup_notices import backup_notices

REFRESH_S: Final = 2.0
QUERIES: Final = {"load": "node_load1", "memory": usage.QUERIES["memory"]}


def _arguments(parser: Parser) -> None:
    parser.add_argument("--watch", action="store_true", help="refresh every 2 s until Ctrl-C")


def _run(context: Context) -> int:
    if context.options.watch:
        with contextlib.suppress(KeyboardInterrupt):
            _watch(context)
        return 0
    agent = context.agent
    with announce_if_slow(awaited_response(queried_node(agent)), context.note):
        overview = fetch_overview(context.cluster, agent, brief=not context.options.json)
    _print(overview, context.options)
    return 1 if overview["problems"] else 0


def _watch(context: Context) -> None:
    fetch = partial(fetch_overview, context.cluster, context.agent, brief=not context.options.json)
    while True:
        overview = retry(fetch, context.note)
        _print(overview, context.options)
        if overview["leader"] is None:
            # Another node is tried next, because this one may be the only one that has lost the leader.
            context.connection.leave()
        time.sleep(REFRESH_S)


def _print(overview: Mapping[str, Any], options: argparse.Namespace) -> None:
    if options.json:
        print(json.dumps(overview), flush=True)
    else:
        # Control characters are made visible, because messages may quote a program's output.
        text = "\n".join(map(visible, describe(overview, options.cluster)))
        print(f"\x1b[H\x1b[J{text}" if options.watch and sys.stdout.isatty() else text, flush=True)


def fetch_overview(cluster: Cluster, agent: Client, *, brief: bool = False) -> dict[str, Any]:
    """Return the document that `--json` prints. Nodes and roles are passed on as the node sent them."""
    status = agent.get("/v1/status", Status)
    try:
        roles = agent.get("/v1/roles", dict[str, object])
    except Refused as error:
        # A 404 means that there is no schedule yet, which the status lists as a problem.
        if error.status != 404:
            raise
        roles = {}
    problems = fetch_problems(agent).problems
    problems = compare_with_this_computer(problems) + problems
    nodes = agent.get("/v1/nodes?brief=1" if brief else "/v1/nodes", dict[str, object])
    if status.leader is None:
        problems += _waiting_peers(cluster, msgspec.convert(nodes, dict[str, NodeInfo]))
        problems = [_without_refused_override(cluster, problem) for problem in problems]
    return {
        "cluster": cluster.name,
        "leader": None if status.leader is None else status.leader.hostname,
        "nodes": nodes,
        "roles": roles,
        "measured": fetch_load(agent),
        "wrong": [problem.message for problem in problems],
        "problems": msgspec.to_builtins(problems),
    }


def _waiting_peers(cluster: Cluster, nodes: Mapping[str, NodeInfo]) -> list[Problem]:
    """Ask the other running nodes whether they hold services back after a boot. No leader collects their reports."""

    def ask(host: Host) -> list[Problem]:
        with contextlib.suppress(ClientError):
            problems = fetch_problems(cluster.agent(host, answer_within_s=QUICK_S)).problems
            return [problem for problem in problems if problem.kind == Kind.AWAITING_SCHEDULE]
        return []

    running = {name for name, node in nodes.items() if node.state in ("alive", "unmanaged") and not node.is_self}
    with ThreadPoolExecutor() as pool:
        responses = pool.map(ask, [host for host in cluster.file.hosts if host.name in running])
        return [problem for problems in responses for problem in problems]


def _without_refused_override(cluster: Cluster, problem: Problem) -> Problem:
    """Withdraw a leaderless node's advice to start its services, if other nodes know that all its copies are stale."""
    if problem.kind != Kind.AWAITING_SCHEDULE or problem.node is None:
        return problem
    from manor.cli.nodes.start import gather_plan

    with contextlib.suppress(ManorError):
        host = next((host for host in cluster.file.hosts if host.name == problem.node), None)
        plan = None if host is None else gather_plan(cluster.remote(host), host.name, cluster)
        if plan is not None and plan.left_out and not plan.starting:
            remedy = "Other nodes know that they must not start there, as after a restore or a move."
            return msgspec.structs.replace(problem, remedy=remedy, command="manor doctor")
    return problem


def fetch_load(agent: Client) -> dict[str, dict[str, float]]:
    """Return query -> node -> value, for those of QUERIES that cantal responds to."""
    readings = fetch_usage(agent, QUERIES).readings
    return {name: {reading.node: reading.value for reading in of_query} for name, of_query in readings.items()}


def describe(found: Mapping[str, Any], cluster_option: str | None = None) -> Iterator[str]:
    """Format the result of `fetch_overview`. Suggested commands repeat the user's `--cluster`."""
    problems = msgspec.convert(found.get("problems", []), list[Problem])
    for lead, parts in group_problems(problems):
        yield f"! {lead.message}"
        yield f"    {format_remedy(lead, cluster_option)}"
        for part in parts:
            yield f"  - {part.message}"
            yield f"      {format_remedy(part, cluster_option)}"
    described = {problem.message for problem in problems}
    yield from (f"! {message}" for message in found["wrong"] if message not in described)
    if found["wrong"]:
        yield ""
    nodes = msgspec.convert(found["nodes"], dict[str, NodeInfo])
    # A follower that responds in the leader's place has no reports, and hears nothing from other followers.
    from_follower = any(node.is_self and name != found["leader"] for name, node in nodes.items())
    rows: list[Sequence[str]] = []
    for name, node in sorted(nodes.items()):
        load, memory = (found["measured"].get(what, {}).get(name) for what in ("load", "memory"))
        state = node.mode.mode if node.state == "alive" and node.mode.mode != "active" else node.state
        if from_follower and node.state in ("unmanaged", "suspect"):
            state = "unknown"
        is_counted = node.state != "dead" and (node.report is not None or node.instances)
        rows.append((
            name, f"{state} (leader)" if name == found["leader"] and len(nodes) > 1 else state,
            "-" if load is None else f"{load:.1f}",
            "-" if memory is None else f"{memory:.0%}", str(node.instances) if is_counted else "-",
        ))  # fmt: skip
    yield from format_table(("NODE", "STATE", "LOAD", "MEMORY", "INSTANCES"), rows).splitlines()
    pending = sorted(name for name, node in nodes.items() if node.reboot_pending)
    option = f" --cluster {cluster_option}" if cluster_option else ""
    if pending:
        yield f"A reboot is pending after an update: manor node reboot {' '.join(pending)}{option}"
    yield from backup_notices(nodes, option)
    yield ""
    rows = []
    roles = msgspec.convert(found["roles"], dict[str, RoleInfo])
    for name, role in sorted(roles.items()):
        if role.version is None and role.declared_by == "release" and not role.wanted:
            # This project has been removed.
            continue
        text = "" if role.update is None else _describe_update(role.update)
        if role.maintenance_services:
            text = "; ".join(filter(None, [text, f"in maintenance: {', '.join(role.maintenance_services)}"]))
        ready = f"{'?' if from_follower else role.ready}/{role.wanted}"
        rows.append((name, role.version or "-", ready, " ".join(text.split())))
    # A cluster is native if all of its roles are declared in roles.yaml.
    is_native = bool(roles) and all(role.declared_by != "release" for role in roles.values())
    yield from format_table(("ROLE" if is_native else "PROJECT", "VERSION", "READY", "UPDATE"), rows).splitlines()
    for name, role in sorted(roles.items()):
        if role.quiet:
            yield describe_quiet(name, role.quiet.source, option=option)


def _describe_update(update: Update) -> str:
    match update.phase:
        case Phase.PROGRESSING:
            text = describe_step(update.step, update.to)
        case Phase.HOLDING | Phase.SWITCHED | Phase.MIGRATING:
            text = f"{describe_step(update.step, update.to)}, {update.phase}"
        case Phase.REVERTING:
            text = f"rolling back to {update.from_}"
    return f"{text}, paused" if update.paused else text


main = Command(
    "status",
    "Show the cluster's problems, nodes and projects.",
    _run,
    _arguments,
    json="print one JSON document instead of tables",
    epilog="Exit status: 0 healthy, 1 at least one problem, 2 usage, 3 no node reachable, 5 not authorised.",
)
