"""Deployment, change and audit logs below the log directory, and their retention.

    deployments/YYYYMMDD.jsonl       one line a deployment
    roles/ROLE/TIME-ID.log           what it printed; not there if nothing was done
    changes/YYYYMMDD.log             the scheduler's own words about each new schedule
    audit/YYYYMMDD.jsonl             who asked for a change, and what came of it

Lines are appended by one `write` each, so that a crash leaves at most one partial last line.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import time
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from manor.host.kernel.clock import settled_time
from manor.host.kernel.files import DISK_FAILURES

DOCUMENT_READ_MAX: Final = 65_536
DOCUMENT_BYTES_MAX: Final = 4096
TAIL_BYTES: Final = 4096
_SECRET: Final = re.compile(r"(?i)secret|password|token")


def now_text(moment: float | None = None) -> str:
    """Format a time, by default the present, as `2026-03-14T09:15:02.123Z`."""
    at = datetime.fromtimestamp(time.time() if moment is None else moment, UTC)
    return at.isoformat(timespec="milliseconds").replace("+00:00", "Z")


class DeploymentLogs:
    """All files of one log directory. Raises OSError where it cannot write."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    @contextlib.contextmanager
    def open_role(self, role: str, deployment: str) -> Iterator[tuple[int, str]]:
        """Yield a descriptor for a new log and its relative name. The file is deleted if it stays empty."""
        name = f"roles/{role}/{datetime.now(UTC):%Y%m%dT%H%M%S}-{deployment}.log"
        path = self.directory / name
        flags = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC  # an error quotes its end
        try:
            path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
            descriptor = os.open(path, flags, 0o640)
        except OSError as error:
            if error.errno not in DISK_FAILURES:
                raise
            descriptor = os.memfd_create("log", os.MFD_CLOEXEC)  # the work matters more than its log
        try:
            yield descriptor, name
        finally:
            if os.fstat(descriptor).st_size == 0:
                with contextlib.suppress(OSError):
                    path.unlink()
            os.close(descriptor)

    def last_line(self, name: str) -> str:
        with contextlib.suppress(OSError), (self.directory / name).open("rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - TAIL_BYTES))
            lines = file.read().decode(errors="replace").strip().splitlines()
            return lines[-1] if lines else ""
        return ""

    def deployment(
        self, id: str, role: str, schedule: str, result: str, took_ms: float, error: str | None, log: str | None
    ) -> None:
        has_log = log is not None and (self.directory / log).exists()
        self._add(
            "deployments",
            {"at": now_text(), "id": id, "role": role, "schedule": schedule, "result": result, "took_ms": took_ms,
             "error": error, "log": log if has_log else None},
        )  # fmt: skip

    def changes(self, hash: str, lines: Iterable[str]) -> None:
        text = "".join(f"{now_text()} {hash[:8]} {' '.join(line.splitlines())}\n" for line in lines)
        if text:
            self._append(f"changes/{datetime.now(UTC):%Y%m%d}.log", text)

    def audit(self, entry: dict[str, Any]) -> None:
        """Append an entry to the audit log. `audit_document` masks the secrets of a request's body."""
        self._add("audit", {"at": now_text(), **entry})

    def audit_document(self, body: bytes) -> Any:
        """Return a request's JSON body for the audit log, with secrets masked; None if it is too long or not JSON."""
        if len(body) > DOCUMENT_READ_MAX:
            return None
        try:
            shown = json.dumps(_without_secrets(json.loads(body)), ensure_ascii=False) if body else "null"
        except (ValueError, RecursionError):
            return None
        return json.loads(shown) if len(shown) <= DOCUMENT_BYTES_MAX else f"{shown[:DOCUMENT_BYTES_MAX]}…"

    def entries(self, kind: str, *, since_ms: int = 0, **wanted: str | None) -> list[dict[str, Any]]:
        """Return the matching entries of the `deployments` or `audit` log, newest last."""
        first_day = datetime.fromtimestamp(since_ms / 1000, UTC).strftime("%Y%m%d")
        since = now_text(since_ms / 1000)
        found = []
        for path in sorted((self.directory / kind).glob("*.jsonl")):
            if path.name < first_day:
                continue
            for line in path.read_text(errors="replace").splitlines():
                with contextlib.suppress(ValueError):  # the partial last line of a crash
                    entry = json.loads(line)
                    if entry["at"] >= since and all(entry.get(key) == value for key, value in wanted.items() if value):
                        found.append(entry)
        return found

    def prune(self, keep_s: float, keep_audit_s: float) -> None:
        """Delete logs past their retention time."""
        for folder in ("deployments", "roles", "changes", "audit"):
            before = settled_time() - (keep_audit_s if folder == "audit" else keep_s)
            for path in (self.directory / folder).rglob("*"):
                if path.is_file() and path.stat().st_mtime < before:
                    path.unlink(missing_ok=True)

    def _add(self, kind: str, entry: dict[str, Any]) -> None:
        self._append(f"{kind}/{datetime.now(UTC):%Y%m%d}.jsonl", json.dumps(entry, ensure_ascii=False) + "\n")

    def _append(self, name: str, text: str) -> None:
        path = self.directory / name
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o640)
        try:
            os.write(descriptor, text.encode(errors="backslashreplace"))
        finally:
            os.close(descriptor)


def _without_secrets(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: "***" if _SECRET.search(key) else _without_secrets(item) for key, item in value.items()}
    return [_without_secrets(item) for item in value] if isinstance(value, list) else value
