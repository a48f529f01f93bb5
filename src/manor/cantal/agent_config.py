"""Load the configuration directory. An invalid file is reported and skipped; the agent keeps running."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec

from manor.cantal.alerting.config import AlertsConfig
from manor.cantal.alerting.rules import RuleFile, load_rules
from manor.cantal.archive.archive import BYTES_MAX, KEEP_MS
from manor.cantal.collector import ScanOptions
from manor.cantal.gossip.settings import GossipSettings
from manor.cantal.integrations.runner import KINDS
from manor.cantal.promql.syntax import BadQuery, compile_regex
from manor.cantal.store.store import SERIES_MAX
from manor.config.dialect import CANTAL
from manor.config.errors import ConfigError, visible
from manor.config.findings import warning_text
from manor.config.units import Check, Duration, Length, Range

log = logging.getLogger(__name__)

RULE_SUFFIXES: Final = (".yaml", ".yml", ".rules")
SILENT_SUFFIXES: Final = ("~", ".bak")


def _pattern_problem(patterns: tuple[str, ...]) -> str | None:
    for pattern in patterns:
        try:
            compile_regex(pattern)
        except BadQuery:
            return f"`{pattern}` is not a valid RE2 regular expression, such as `veth.*`"
    return None


Patterns = Annotated[tuple[str, ...], Check(_pattern_problem)]


class ScanConfig(msgspec.Struct, frozen=True, kw_only=True):
    processes: Annotated[int, Range(0, 10_000)] = 200
    containers: Annotated[int, Range(0, 10_000)] = 500
    ignore_interfaces: Patterns = ("veth.*",)
    ignore_mounts: Patterns = ()
    textfile_directory: str = "/var/lib/prometheus/node-exporter"


class SeriesConfig(msgspec.Struct, frozen=True, kw_only=True):
    max: Annotated[int, Range(1_000, 5_000_000)] = SERIES_MAX
    max_per_user: Annotated[int, Range(1, 5_000_000)] = 20_000
    max_per_directory: Annotated[int, Range(1, 5_000_000)] = 5_000


class ArchiveConfig(msgspec.Struct, frozen=True, kw_only=True):
    days: Annotated[int, Range(0, 90)] = KEEP_MS // 86_400_000
    max_megabytes: Annotated[int, Range(10, 100_000)] = BYTES_MAX // 1_000_000


class QueryConfig(msgspec.Struct, frozen=True, kw_only=True):
    timeout: Annotated[Duration, Range(0.1, 300)] = 10.0


class HttpConfig(msgspec.Struct, frozen=True, kw_only=True):
    allowed_hosts: Annotated[tuple[str, ...], Length(0, 100)] = ()


class TlsConfig(msgspec.Struct, frozen=True, kw_only=True):
    require: bool = True


class AgentConfig(msgspec.Struct, frozen=True, kw_only=True):
    """`agent.yaml`."""

    scan: ScanConfig = ScanConfig()
    series: SeriesConfig = SeriesConfig()
    archive: ArchiveConfig = ArchiveConfig()
    query: QueryConfig = QueryConfig()
    gossip: GossipSettings = GossipSettings()
    http: HttpConfig = HttpConfig()
    tls: TlsConfig = TlsConfig()
    hide_cmdline: bool = False

    def scan_options(self) -> ScanOptions:
        """Return the settings that the collector needs."""
        scan = self.scan
        return ScanOptions(
            scan.processes, scan.containers, scan.ignore_interfaces, scan.ignore_mounts, Path(scan.textfile_directory)
        )


class ConfigDirectory(msgspec.Struct, frozen=True):
    """The parsed contents of the configuration directory."""

    agent: AgentConfig = AgentConfig()
    exchange: dict[str, Any] = {}  # integration configs by file name
    problems: tuple[str, ...] = ()  # one line each, with file, line and column
    loaded_at: float = 0.0
    alerts: AlertsConfig | None = None
    rules: dict[str, RuleFile] = {}  # by path within the directory
    warnings: tuple[str, ...] = ()


def read_directory(
    path: Path, previous: ConfigDirectory | None = None, keep_history_ms: int = 3_600_000
) -> ConfigDirectory:
    """Load all files. An invalid file keeps its `previous` contents."""
    previous = previous or ConfigDirectory()
    agent, exchange = AgentConfig(), dict[str, Any]()
    problems: list[str] = []
    alerts, rules, warnings = None, dict[str, RuleFile](), list[str]()
    for file in _files(path):
        from manor.config.loader import load_file  # deferred: the YAML parser takes 1 MiB

        kind = next((type_ for ending, type_ in KINDS.items() if file.name.endswith(ending)), None)
        try:
            if file.name == "agent.yaml":
                agent = load_file(file, AgentConfig, CANTAL).value
            elif file.name == "alerts.yaml":
                alerts = load_file(file, AlertsConfig, CANTAL).value
            elif kind is not None:
                exchange[file.name] = load_file(file, kind, CANTAL).value
            else:
                log.warning("config.unknown_file file=%s: unrecognised file name, ignored", file)
        except ConfigError as error:
            problems += str(error).splitlines()
            if file.name == "agent.yaml":
                agent = previous.agent
            elif file.name == "alerts.yaml":
                alerts = previous.alerts
            elif file.name in previous.exchange:
                exchange[file.name] = previous.exchange[file.name]
    for file in _files(path / "rules") if os.path.isdir(path / "rules") else ():
        name = f"rules/{visible(file.name)}"
        if file.suffix not in RULE_SUFFIXES:
            warnings.append(warning_text("ignored", f"rule files end in {', '.join(RULE_SUFFIXES)}", at=path / name))
            continue
        try:
            rules[name], found = load_rules(file, keep_history_ms)
            warnings += found
        except ConfigError as error:
            problems += str(error).splitlines()
            if name in previous.rules:
                rules[name] = previous.rules[name]
    return ConfigDirectory(agent, exchange, tuple(problems), time.time(), alerts, rules, tuple(warnings))


def _files(path: Path) -> Iterable[Path]:
    try:
        entries = sorted(path.iterdir())
    except OSError as error:
        log.warning("config.no_directory path=%s reason=%s: using the defaults", path, error.strerror)
        return []
    return [
        one
        for one in entries
        if not one.name.startswith(".") and not one.name.endswith(SILENT_SUFFIXES) and one.is_file()
    ]
