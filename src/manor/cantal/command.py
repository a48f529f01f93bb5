"""Entry point of the `cantal` command. `cantal top` is in `top.py`."""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Final

import msgspec

from manor import VERSION
from manor.cantal.cli_client import (
    DEFAULT_TOKEN_FILE,
    DEFAULT_URL,
    Agent,
    decode_response,
    format_series,
    sparkline,
)
from manor.config.display import format_table
from manor.config.errors import ManorError
from manor.config.ports import CANTAL_PORT
from manor.config.units import format_duration, parse_duration
from manor.http.client import Client, NoConnection

# This is longer than the agent waits for a receiver.
TEST_ALERT_WITHIN_S: Final = 70.0
# A sparkline has this many points.
POINTS: Final = 60


def main(
    argv: Sequence[str] | None = None,
    reach: Callable[[str], Client] | None = None,
    default_cluster: Callable[[int], str | None] | None = None,
) -> int:
    """Run one subcommand and return the exit status.

    Args:
        reach: connects to a node of the named cluster.
        default_cluster: given the local daemon's port, names the cluster to use instead of that daemon, if any.
    """
    options = _parser(names=reach is not None).parse_args(argv)
    try:
        run: Callable[[argparse.Namespace, Agent], int] = options.run
        # A command that joins or leaves must not be sent to an arbitrary node of the default cluster.
        changes_this_node = run is join or getattr(options, "leave", False)
        if default_cluster is not None and not (options.url or options.cluster or changes_this_node):
            options.cluster = default_cluster(CANTAL_PORT)
        options.url = options.url or DEFAULT_URL
        return run(options, Agent(options, reach))
    except ManorError as error:
        advice = "; is `cantal-agent` running there?" if isinstance(error, NoConnection) else ""
        print(f"cantal: {error}{advice}", file=sys.stderr)
        return error.exit_status
    except BrokenPipeError:
        return 0
    except KeyboardInterrupt:
        return 130


def _parser(*, names: bool) -> argparse.ArgumentParser:
    common = argparse.ArgumentParser(add_help=False)
    whom = common.add_mutually_exclusive_group()
    whom.add_argument(
        "--url", default=os.environ.get("CANTAL_URL"), help=f"agent to query (default: $CANTAL_URL, or {DEFAULT_URL})"
    )
    if names:
        text = "connect over SSH to a cluster saved by `manor setup`, or to USER@HOST"
        whom.add_argument("--cluster", metavar="NAME", help=text)
    common.add_argument("--token-file", type=Path, metavar="FILE", help=f"API token (default: {DEFAULT_TOKEN_FILE})")
    common.add_argument("--json", action="store_true", help="print the raw JSON response")
    parser = argparse.ArgumentParser(prog="cantal", description="Query a cluster's metrics, alerts and members.")
    parser.add_argument("--version", action="version", version=VERSION)
    commands = parser.add_subparsers(metavar="COMMAND", required=True)

    def command(name: str, run: Callable[[argparse.Namespace, Agent], int], text: str) -> argparse.ArgumentParser:
        added = commands.add_parser(name, parents=[common], help=text, description=text)
        added.set_defaults(run=run)
        return added

    top = command("top", _top, "show CPU and memory usage by container")
    top.add_argument("--node", metavar="NAME", help="show only this node")
    top.add_argument("--processes", action="store_true", help="show processes instead of containers")
    top.add_argument("--once", action="store_true", help="print one table and exit")
    ask = command("query", query, "evaluate PromQL for the whole cluster")
    ask.add_argument("promql", help="the PromQL expression")
    ask.add_argument("--at", type=_moment, metavar="TIME", help="evaluation time: Unix seconds, or an age like `5m`")
    ask.add_argument("--range", type=parse_duration, metavar="DURATION", help="plot this period, such as `10m`")
    ask.add_argument("--step", type=parse_duration, metavar="DURATION", help=f"resolution (default: range/{POINTS})")
    listed = command("series", series, "list metrics, or the series that match selectors")
    listed.add_argument("selectors", nargs="*", metavar="SELECTOR", help='series selector, like `{job="node"}`')
    active = command("alerts", alerts, "list pending and firing alerts, or send a test notification")
    active.add_argument("action", nargs="?", choices=["test"], help="send a test alert to every receiver")
    known = command("peers", peers, "list the cluster's members")
    known.add_argument("--forget", metavar="NAME", help="remove a dead or left node from the cluster")
    known.add_argument("--leave", action="store_true", help="make the queried node leave the cluster")
    told = command("join", join, "join the cluster of another agent")
    told.add_argument("address", metavar="ADDRESS", help="HOST, HOST:PORT or [IPv6]:PORT")
    told.add_argument("--wait", type=parse_duration, default=5.0, metavar="DURATION", help="time to wait (default: 5s)")
    return parser


def _moment(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return time.time() - parse_duration(text)


def _top(options: argparse.Namespace, agent: Agent) -> int:
    from manor.cantal import top

    return top.run(options, agent)


def query(options: argparse.Namespace, agent: Agent) -> int:
    if options.range is not None:
        return _query_range(options, agent)
    moment = [("time", repr(options.at))] if options.at is not None else []
    data = agent.prometheus("query", [("query", options.promql), *moment])
    if data is None:
        return 0
    found = data["result"]
    if data["resultType"] in ("scalar", "string"):
        print(found[1])
    elif data["resultType"] == "matrix":
        for one in found:
            print(f"{format_series(one['metric'])}\n" + "\n".join(f"  {at} {value}" for at, value in one["values"]))
    elif found:
        names = list(dict.fromkeys(name for one in found for name in one["metric"]))
        rows = [[*(one["metric"].get(name, "") for name in names), one["value"][1]] for one in found]
        print(format_table([*(name.strip("_").upper() for name in names), "VALUE"], rows))
    return 0


def _query_range(options: argparse.Namespace, agent: Agent) -> int:
    end = options.at if options.at is not None else time.time()
    step = options.step or max(1.0, options.range / POINTS)
    times = [("start", repr(end - options.range)), ("end", repr(end)), ("step", repr(step))]
    data = agent.prometheus("query_range", [("query", options.promql), *times])
    if data is None:
        return 0
    rows = []
    for one in data["result"]:
        values = [float(value) for _, value in one["values"]]
        rows.append(
            [
                format_series(one["metric"]),
                sparkline(values),
                *(f"{v:.6g}" for v in (min(values), max(values), values[-1])),
            ]
        )
    print(format_table(["SERIES", "", "MIN", "MAX", "NOW"], rows))
    return 0


def series(options: argparse.Namespace, agent: Agent) -> int:
    if options.selectors:
        data = agent.prometheus("series", [("match[]", text) for text in options.selectors])
        for one in data or ():
            print(format_series(one))
        return 0
    data = agent.prometheus("metadata", [])
    if data is None:
        return 0
    counted = agent.prometheus("query", [("query", 'count by (__name__) ({__name__!=""})')])["result"]
    counts = {one["metric"]["__name__"]: one["value"][1] for one in counted}
    families = {
        **dict.fromkeys(counts, ("", "")),
        **{name: (m[0]["type"], m[0]["help"]) for name, m in data.items()},
    }
    rows = [[name, type_, counts.get(name, ""), text] for name, (type_, text) in sorted(families.items())]
    print(format_table(["METRIC", "TYPE", "SERIES", "HELP"], rows))
    return 0


class _Delivery(msgspec.Struct):
    receiver: str
    error: str | None = None


class _AlertTest(msgspec.Struct):
    ok: bool
    receivers: list[_Delivery]


def alerts(options: argparse.Namespace, agent: Agent) -> int:
    if options.action == "test":
        agent.set_timeout(TEST_ALERT_WITHIN_S)
        document = agent.send("POST", "/v1/alerts/test", {})
        outcome = decode_response(document, _AlertTest)
        if not agent.has_shown(document):
            results = [[delivery.receiver, delivery.error or "sent"] for delivery in outcome.receivers]
            print(format_table(["RECEIVER", "RESULT"], results))
        return 0 if outcome.ok else 1
    data = agent.prometheus("alerts", [])
    if data is None:
        return 0
    rows = []
    for alert in data["alerts"]:
        labels, age = (
            alert["labels"],
            _span(1000 * (time.time() - datetime.fromisoformat(alert["activeAt"]).timestamp())),
        )
        known = [labels.pop(name, "-") for name in ("alertname", "severity", "instance")]
        rows.append([alert["state"], *known, age, alert["annotations"].get("summary") or format_series(labels)])
    print(format_table(["STATE", "ALERT", "SEVERITY", "NODE", "AGE", "SUMMARY"], sorted(rows)) if rows else "no alerts")
    return 0


def peers(options: argparse.Namespace, agent: Agent) -> int:
    # This import is deferred, because it loads asyncio.
    from manor.cantal.query_client import PeersAnswer

    document = agent.get("/v1/peers")
    listing = decode_response(document, PeersAnswer)
    if options.leave or options.forget:
        ids = [listing.id] if options.leave else [peer.id for peer in listing.peers if peer.name == options.forget]
        if len(ids) != 1:
            raise ManorError(f"{len(ids) or 'no'} nodes are called `{options.forget}`; `cantal peers` lists them")
        agent.send("DELETE", f"/v1/peers/{ids[0]}")
        return 0
    if agent.has_shown(document):
        return 0
    now = listing.now
    rows = [
        [
            peer.name,
            peer.addresses[0] if peer.addresses else "-",
            f"{peer.state} {_span(now - peer.state_since)}",
            "-" if peer.last_heard is None else f"{_span(now - peer.last_heard)} ago",
            "-" if peer.roundtrip is None else f"{peer.roundtrip:.1f} ms",
            ", ".join(peer.unreachable_from),
        ]
        for peer in sorted(listing.peers, key=lambda peer: peer.name)
    ]
    print(format_table(["NAME", "ADDRESS", "STATE", "LAST HEARD", "ROUND-TRIP", "UNREACHABLE FROM"], rows))
    return 0


def join(options: argparse.Namespace, agent: Agent) -> int:
    from manor.cantal.query_client import Joined

    document = agent.send("POST", "/v1/join", {"address": options.address, "wait": round(options.wait * 1000)})
    if not agent.has_shown(document) and decode_response(document, Joined).state == "unanswered":
        raise ManorError(
            f"{options.address} did not respond within {format_duration(options.wait)}; the agent keeps retrying"
        )
    return 0


def _span(ms: float) -> str:
    return format_duration(max(0, round(ms / 1000)))


if __name__ == "__main__":
    sys.exit(main())
