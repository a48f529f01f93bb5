"""Logs over HTTP: deployments and what they printed, the scheduler's changes, the audit, the output of programs."""

from __future__ import annotations

import contextlib
import re
import time
from collections import OrderedDict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from manor.http.errors import HttpProblem
from manor.http.message import Request, Response
from manor.lithos import process_config as lithos
from manor.verwalter.election.node import Node
from manor.verwalter.render.logs import DeploymentLogs

LINES: Final = 200
LINES_MAX: Final = 10_000
FOLLOWERS_MAX: Final = 200  # readers kept for whoever goes on where he was
_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,200}")


class ReadingLogs:
    def __init__(self, node: Node, logs: DeploymentLogs) -> None:
        self._node, self._logs = node, logs
        self._followers: OrderedDict[str, tuple[int, dict[str, Any]]] = OrderedDict()  # next -> last time, readers
        self._number = 0

    def deployments(self, request: Request) -> list[dict[str, Any]]:
        found = self._logs.entries("deployments", since_ms=_since(request), role=request.query.get("role"))
        return [{**one, "at": _ms(one["at"])} for one in found[-_last(request) :]]

    def deployment(self, request: Request) -> Response:
        """What one deployment printed; with a `Range`, so that it can be followed."""
        id = request.parameters["id"]
        paths = sorted((self._logs.directory / "roles").glob(f"*/*-{id}.log")) if _ID.fullmatch(id) else []
        if not paths:
            raise HttpProblem(404, "no such deployment, or it printed nothing")
        return Response(file=paths[0], content_type="text/plain; charset=utf-8")

    def changes(self, request: Request) -> list[dict[str, Any]]:
        """The scheduler's own words, newest last."""
        lines: list[dict[str, Any]] = []
        for path in sorted((self._logs.directory / "changes").glob("*.log"), reverse=True):
            here = []
            for line in path.read_text(errors="replace").splitlines():
                with contextlib.suppress(ValueError):  # what a crash or a full disk has cut off
                    at, hash, text = line.split(" ", 2)
                    here.append({"at": _ms(at), "hash": hash, "text": text})
            lines = here + lines
            if len(lines) >= _last(request):
                break
        return lines[-_last(request) :]

    def audit(self, request: Request) -> list[dict[str, Any]]:
        found = self._logs.entries("audit", since_ms=_since(request), who=request.query.get("who"))
        return found[-_last(request) :]

    def output(self, request: Request) -> dict[str, Any]:
        """What the role's programs wrote on this node. `after` goes on where an answer before ended."""
        role, process = request.parameters["role"], request.query.get("process")
        after = request.query.get("after")
        seen, readers = self._followers.pop(after, (0, {})) if after is not None else (0, {})
        if after is not None and not readers and after.partition("-")[2].isdecimal():
            seen = int(after.partition("-")[2]) + 1  # this node has forgotten the reader: its time still helps
        lines: list[dict[str, Any]] = []
        for name, path in self._files(self._sandbox(role), process):
            if name not in readers:
                since = seen or _since(request)
                readers[name] = lithos.OutputReader(path, since=since, last=None if since else _last(request))
            while len(lines) < LINES_MAX and (block := readers[name].read()):
                lines += [{"at": line.at, "instance": name, "text": line.text} for line in block]
        lines.sort(key=lambda line: line["at"])
        if after is None:
            lines = lines[-_last(request) :]
        seen = max([seen, *(line["at"] for line in lines)])
        self._number += 1
        following = f"{self._number}x{int(time.time())}-{seen}"
        self._followers[following] = (seen, readers)
        while len(self._followers) > FOLLOWERS_MAX:
            self._followers.popitem(last=False)
        return {"lines": lines, "next": following}

    def _sandbox(self, role: str) -> str:
        schedule = self._node.transport.stable or self._node.transport.last_known
        part = ((schedule.data.get("roles") or {}) if schedule is not None else {}).get(role)
        if part is None:
            raise HttpProblem(404, f"no such role `{role}`")
        return str(part.get("sandbox", role))

    def _files(self, sandbox: str, process: str | None) -> list[tuple[str, Path]]:
        """Of a daemon (`web` is `web-a` and `web-b` too), a command, or one lithos entry."""
        master = Path(self._node.settings.lithos.master)
        if not master.exists():
            return []
        directory = lithos.Places.of(lithos.read_master(master).value, master).output
        wanted = re.compile(rf"(cmd\.)?{re.escape(process)}(-[ab](-[0-9]+)?)?") if process else None
        return [
            (one.name, one.path)
            for one in lithos.output_files(directory, sandbox)
            if wanted is None or wanted.fullmatch(re.sub(r"\.[0-9]+$", "", one.name.partition("/")[2]))
        ]


def _last(request: Request) -> int:
    text = request.query.get("last", str(LINES))
    if re.fullmatch("[0-9]{1,9}", text) is None:
        raise HttpProblem(400, "`last` is a number of lines")
    return max(1, min(int(text), LINES_MAX))


def _since(request: Request) -> int:
    """ms since 1970, as a number or as `2027-01-01T12:00Z`."""
    text = request.query.get("since", "0")
    try:
        found = int(text) if text.isdecimal() else _ms(text)
        datetime.fromtimestamp(found / 1000, UTC)
        return found
    except (ValueError, OverflowError):
        raise HttpProblem(400, f"`since={text}` is no time; milliseconds since 1970 would be right") from None


def _ms(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp() * 1000)
