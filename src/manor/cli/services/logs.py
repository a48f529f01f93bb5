"""`manor logs`: search and follow the output of a project's instances and jobs on all nodes."""

from __future__ import annotations

import argparse
import contextlib
import heapq
import itertools
import os
import re
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from typing import Final, NamedTuple
from urllib.parse import quote, urlencode

import msgspec

from manor.cli.develop.local import add_local_option, local_run, print_output, services_of_run
from manor.cli.project import ProjectSelection
from manor.cli.runner import Command, Context, Parser, discard_closed_stdout
from manor.config.errors import ManorError
from manor.config.findings import warn
from manor.config.units import parse_duration
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import fetch_schedule
from manor.deploy.compose.local.background import BackgroundRun
from manor.deploy.deployment.execute.last_lines import NODES_AT_ONCE, read_output
from manor.host.kernel.threads import preload_msgspec_types
from manor.http.agent_clock import cluster_time
from manor.http.client import Client, NoConnection, Refused
from manor.model.log_patterns import BadPattern, is_plain_text
from manor.model.names import name_instance
from manor.model.output_page import CONTEXT_MAX, LINES_MAX, OutputLine, OutputPage, OutputQuery, printable
from manor.model.responses import NodeInfo, Status

POLL_INTERVAL_S: Final = 0.5
DEFAULT_LINES: Final = 100
COLOURS: Final = (36, 33, 35, 32, 34, 96, 93, 95, 92, 94)


def _run(context: Context) -> None:
    run = local_run(context)
    if run is not None:
        _print_local(context, run)
        return
    options = context.options
    sources = _sources(context)
    try:
        agent = context.agent
        preload_msgspec_types()
        with contextlib.closing(_Printer(options)) as printer:
            known = sorted(agent.get("/v1/nodes", dict[str, NodeInfo]))
            if options.since or options.until:
                sources = _sources(context)  # the response has shown the cluster's time
            chosen = [name for name in known if options.node in (None, name)]
            nodes = [_NodeLog(name, role, query, access=options.access) for role, query in sources for name in chosen]
            if not nodes:
                raise ManorError(f"unknown node `{options.node}`; the nodes are {', '.join(known)}")
            _print_available(agent, nodes, printer)
            if not options.follow:
                printer.close()  # before the warnings
            _report_failures(context, agent, nodes)
            for role, query in sources:
                _report_omissions(context, [node for node in nodes if node.source == (role, query)])
            if options.follow:
                _follow(context.connection, nodes, printer)
    except BrokenPipeError:
        discard_closed_stdout()


def _arguments(parser: Parser) -> None:
    add = parser.add_argument
    text = "services of this project (default: all); or PROJECT, PROJECT/SERVICE, or an instance such as site/web.0"
    add("names", metavar="SERVICE", nargs="*", help=text)
    add("--access", action="store_true", help="show the requests that the ingress has served, instead of the output")
    add("-f", "--follow", action="store_true", help="keep printing new lines until Ctrl-C")
    count = parser.add_mutually_exclusive_group().add_argument
    text = f"show the last N lines of each container, up to {LINES_MAX} on a node, or `all`"
    count("--tail", metavar="N", type=_parse_count, help=text)
    text = f"show the last N lines of each node, or `all` (default: {DEFAULT_LINES}, or all with --since)"
    count("-n", "--lines", metavar="N", type=_parse_count, help=text)
    add("--since", metavar="TIME", type=_parse_time, help="start at an age (10m) or a time (2027-01-31T14:00)")
    add("--until", metavar="TIME", type=_parse_time, help="stop at an age or a time")
    add("--node", metavar="NAME", help="show only this node's output")
    text = "show only lines that match, as with `grep -E` but without backreferences; searches rotated logs too"
    add("--grep", metavar="PATTERN", default="", help=text)
    add("-F", "--fixed-strings", action="store_true", help="take --grep as plain text")
    add("-i", "--ignore-case", action="store_true", help="make --grep case-insensitive")
    add("-C", dest="context", metavar="N", type=int, default=0, help="show N lines of context around each match")
    add("--no-color", action="store_true", help="print without colours")
    add("--no-log-prefix", action="store_true", help="leave out the node and instance of each line")
    add("-t", "--timestamps", action="store_true", help="start each line with its time")
    add_local_option(parser)


def _print_local(context: Context, run: BackgroundRun) -> None:
    options = context.options
    query = _query(context)
    if query.since or query.until or query.grep or options.node or options.timestamps or options.json or options.access:
        context.usage_error("on this machine, only SERVICE, --follow, --tail and --no-log-prefix apply")
    services_of_run(run, options.names)
    tail = None if options.tail is None and options.lines is None else query.last
    print_output(run, options.names, tail, follow=options.follow, prefix=not options.no_log_prefix)


def _sources(context: Context) -> list[tuple[str, OutputQuery]]:
    """Return the projects to read, each with a query for one of its services or for all."""
    if files := [name for name in context.options.names if name.endswith((".yml", ".yaml"))]:
        context.usage_error(f"here -f means --follow; write `--file {files[0]}`")
    query = _query(context)
    selection = context.project
    named = [_locate(selection, name) for name in context.options.names]
    named = named or [(project, "") for project in selection.roles or [selection.name]]
    distinct = [
        (project, process) for project, process in dict.fromkeys(named) if not process or (project, "") not in named
    ]
    return [(project, msgspec.structs.replace(query, process=process)) for project, process in distinct]


def _locate(selection: ProjectSelection, name: str) -> tuple[str, str]:
    """Return the project and service that a name stands for.

    A bare name is a service or instance of the selected project if it has one of that name, and else a project.
    """
    _, services = selection.local_services() or (None, [])
    owners = {name, name.removesuffix("-before-deploy"), re.sub(r"\.[0-9]+\Z", "", name)}
    is_service = not owners.isdisjoint(services)
    if "/" in name or is_service or selection.chosen_name not in (None, name):
        return selection.service(name)
    return name, ""


def _query(context: Context) -> OutputQuery:
    options = context.options
    if not 0 <= options.context <= CONTEXT_MAX:
        context.usage_error(f"-C takes a number from 0 to {CONTEXT_MAX}")
    count = options.lines if options.tail is None else options.tail
    if isinstance(count, int) and count < 0:
        context.usage_error(f"{'--lines' if options.tail is None else '--tail'} cannot be negative")
    if options.until and options.follow:
        context.usage_error("--until cannot be combined with --follow")
    if options.until and options.since and _to_ms(options.until) < _to_ms(options.since):
        context.usage_error("--until is earlier than --since")
    last = None if options.since or count == "all" else DEFAULT_LINES
    return OutputQuery(
        since=_to_ms(options.since),
        until=_to_ms(options.until),
        grep=options.grep,
        regex=not (options.fixed_strings or is_plain_text(options.grep)),
        ignore_case=options.ignore_case,
        context=options.context,
        last=min(count, LINES_MAX) if isinstance(count, int) else last,
        per_instance=options.tail is not None,
    )


def _parse_count(text: str) -> int | str:
    try:
        return text if text == "all" else int(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"`{text}` is not a number, nor `all`") from None


class _Time(NamedTuple):
    seconds: float
    is_age: bool


def _to_ms(given: _Time | None) -> int:
    """Return ms since 1970, or 0 for None. An age counts back from the cluster's time."""
    if given is None:
        return 0
    return max(1, int(1000 * (cluster_time() - given.seconds if given.is_age else given.seconds)))


def _parse_time(text: str) -> _Time:
    """Parse an age or an ISO 8601 time, which is local unless it names a zone."""
    try:
        is_date = re.match(r"\d{4}-\d", text)
        if is_date:
            return _Time(datetime.fromisoformat(text).timestamp(), is_age=False)
        return _Time(parse_duration(text), is_age=True)
    except (ValueError, OverflowError):
        raise argparse.ArgumentTypeError(f"`{text}` is not an age (10m) or a time (2027-01-31T14:00)") from None


# --- fetching ---------------------------------------------------------------------------------------------------------


def _read_access(agent: Client, role: str, node: str, **question: object) -> OutputPage:
    path = f"/v1/logs/access/{quote(role, safe='')}?{urlencode({'node': node, **question})}"
    return agent.get(path, OutputPage)


class _NodeLog:
    """The read position in one node's logs."""

    def __init__(self, name: str, role: str, query: OutputQuery, *, access: bool = False) -> None:
        self.name = name
        self._read_page = _read_access if access else read_output
        self.error: ManorError | None = None
        self.is_unknown = False  # the node has never heard of the project
        self.truncated = False
        self.instances: set[str] = set()
        self.source = self._role, self._query = role, query
        self._cursor: str | None = None

    def read(self, agent: Client) -> Iterator[tuple[str, OutputLine]]:
        """Return the lines available now. The first page is fetched at once, further ones on demand."""
        lines = ((self.name, line) for line in self._lines(agent))
        return itertools.chain(list(itertools.islice(lines, 1)), lines)

    def _lines(self, agent: Client) -> Iterator[OutputLine]:
        try:
            yield from self._search(agent)
            self.error = None
        except (NoConnection, Refused) as error:
            if isinstance(error, Refused) and error.status == 400 and self._query.regex and self._cursor is None:
                raise BadPattern(str(error)) from None
            self.is_unknown = isinstance(error, Refused) and error.status == 404 and self._cursor is None
            if self.error is None and not self.is_unknown:
                warn(f"{self.name}: its output is missing: {error}")
            self.error = error

    def _search(self, agent: Client) -> Iterator[OutputLine]:
        parameters = msgspec.to_builtins(self._query) | ({"order": "oldest"} if self._query.last is None else {})
        while True:
            position = {} if self._cursor is None else {"after": self._cursor}
            page = self._read_page(agent, self._role, self.name, **parameters, **position)
            self._cursor = page.next
            self.instances = set(page.instances)
            self.truncated |= page.truncated
            for warning in page.warnings:
                warn(f"{self.name}: {warning}")
            yield from page.lines
            if not page.more:
                return


def _follow(connection: Connection, nodes: Sequence[_NodeLog], printer: _Printer) -> None:
    """Print new lines until interrupted, or until no node responds."""
    while True:
        is_incomplete = any(node.error is not None and not node.is_unknown for node in nodes)
        if is_incomplete and connection.get("/v1/status", Status).leader is None:
            connection.leave()  # only this node may be cut off
        time.sleep(POLL_INTERVAL_S)
        _print_available(connection.agent, nodes, printer)


# --- printing ---------------------------------------------------------------------------------------------------------


class _Printer:
    """Prints lines, and joins the pieces of a long or unfinished one unless other output came between them."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._colour = sys.stdout.isatty() and not options.no_color and not os.environ.get("NO_COLOR")
        self._unfinished: set[tuple[str, str]] = set()  # (node, instance)
        self._open_row: tuple[str, str] | None = None  # whose row has no newline yet

    def write(self, node: str, line: OutputLine) -> None:
        if self._options.json:
            print(msgspec.json.encode({"node": node, **msgspec.to_builtins(line)}).decode())
            return
        origin = (node, line.instance)
        text = line.text
        if origin == self._open_row:
            continuation, _, text = text.partition("\r")
            sys.stdout.write(printable(continuation, colour=self._colour))
        if text or origin not in self._unfinished:
            self._end_row()
            sys.stdout.write(self._format(node, msgspec.structs.replace(line, text=text).for_display()))
            self._open_row = origin
        if line.partial:
            self._unfinished.add(origin)
        else:
            self._unfinished.discard(origin)
        # A search omits pieces, so the next one may belong to another line.
        stays_open = line.partial and not line.text.endswith("\r") and not self._options.grep
        if origin == self._open_row and not stays_open:
            self._end_row()

    def close(self) -> None:
        self._end_row()
        sys.stdout.flush()

    def _end_row(self) -> None:
        if self._open_row is not None:
            self._open_row = None
            print()

    def _format(self, node: str, line: OutputLine) -> str:
        if not self._options.no_log_prefix:
            return format_line(node, line, colour=self._colour, timestamp=self._options.timestamps)
        moment = f"{_format_time(line.at)} " if self._options.timestamps else ""
        return moment + printable(line.text, colour=self._colour)


def _print_available(agent: Client, nodes: Sequence[_NodeLog], printer: _Printer) -> None:
    with ThreadPoolExecutor(NODES_AT_ONCE) as pool:
        streams = list(pool.map(lambda node: node.read(agent), nodes))
    for name, line in heapq.merge(*streams, key=lambda item: item[1].at):
        printer.write(name, line)
    sys.stdout.flush()


def format_line(node: str, line: OutputLine, *, colour: bool = False, timestamp: bool = False) -> str:
    """Prefix a line with its origin. Each update of a progress bar (after a carriage return) gets a row of its own."""
    prefix = f"{node} {line.instance}"
    if colour:
        prefix = f"\x1b[{COLOURS[sum(prefix.encode()) % len(COLOURS)]}m{prefix}\x1b[0m"
    if timestamp:
        prefix = f"{_format_time(line.at)} {prefix}"
    rows = [row for text in line.text.split("\r") if (row := printable(text, colour=colour))] or [""]
    return "\n".join(f"{prefix} {'-' if line.context else '|'} {row}" for row in rows)


def _format_time(moment_ms: int) -> str:
    return datetime.fromtimestamp(moment_ms // 1000).astimezone().isoformat()


def _report_failures(context: Context, agent: Client, nodes: Sequence[_NodeLog]) -> None:
    """Warn of missing logs, with one line for each name that no node knows.

    If there is nothing to read, raises ManorError for unknown names, and otherwise NoConnection.
    """
    problems = []
    for name in dict.fromkeys(node.source[0] for node in nodes):
        project_logs = [node for node in nodes if node.source[0] == name]
        if all(node.is_unknown for node in project_logs):
            problems.append(_describe_unknown(context.project, agent, name))
        else:
            problems += [
                f"{node.name}: its output is missing: {node.error}" for node in project_logs if node.is_unknown
            ]
    is_fatal = not context.options.follow and all(node.error for node in nodes)
    is_unknown = all(node.is_unknown for node in nodes)
    if is_fatal and not is_unknown:
        problems.append(f"no node returned the logs of `{nodes[0].source[0]}`")
    for problem in problems[:-1] if is_fatal else problems:
        warn(problem)
    if is_fatal:
        raise ManorError(problems[-1]) if is_unknown else NoConnection(problems[-1])


def _describe_unknown(selection: ProjectSelection, agent: Client, name: str) -> str:
    project, services = selection.local_services() or (name, [])
    if project != name and services:
        return f"`{name}` is neither a deployed project nor a service of `{project}`, which has {', '.join(services)}"
    with contextlib.suppress(ManorError):  # it is only a hint
        placements = fetch_schedule(agent).placements
        owners = sorted({placement.role for placement in placements if placement.daemon == name})
        if owners:
            commands = " or ".join(f"`manor logs {owner}/{name}`" for owner in owners)
            return f"`{name}` is a service, so name its project too: {commands}"
    return f"the project `{name}` is not deployed; `manor status` lists those that are"


def _report_omissions(context: Context, nodes: Sequence[_NodeLog]) -> None:
    """Warn of lines and services that are left out. Raises ManorError for a service that does not exist."""
    project, query = nodes[0].source
    was_asked_for = query.per_instance and query.last != LINES_MAX  # by --tail, unless the limit has cut it
    truncated = [node.name for node in nodes if node.truncated]
    if query.last and not was_asked_for and truncated:
        warn(f"showing only the last {query.last} lines of {', '.join(truncated)}; `--tail all` shows all")
    instances = sorted({name for node in nodes for name in node.instances})
    is_complete = all(node.error is None or node.is_unknown for node in nodes)
    if is_complete and instances and not any(map(query.selects, instances)):
        names = sorted(set(map(name_instance, instances)))
        problem = f"`{query.process}` has no logs; these have: {', '.join(names)}"
        if not (context.options.follow or _is_declared(context, project, query)):
            raise ManorError(problem)
        warn(problem)


def _is_declared(context: Context, project: str, query: OutputQuery) -> bool:
    """Return whether a query names a service that may not have run yet."""
    services = context.connection.view().services(project)
    return any(query.selects(f"{project}/{name}.0") for name in services)


logs = Command(
    "logs",
    "Show the output of a project's services and jobs from all nodes, merged by time.",
    _run,
    _arguments,
    project=True,
    json="print one JSON object per line",
    intermixed=True,
)
