"""The daemon's command line: flags, how they override `verwalter.yaml`, and the refusal to listen insecurely."""

from __future__ import annotations

import argparse
import ipaddress
import json
import logging
import os
import socket
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from manor import VERSION
from manor.config.errors import ManorError
from manor.config.ports import CANTAL_PORT
from manor.http.trust.keys import CLUSTER_KEY_FILE
from manor.http.trust.tokens import TOKENS_FILE
from manor.verwalter.settings import (
    Identity,
    Options,
    Secrets,
    Settings,
    StartupError,
    full_name,
    machine_id,
    read_settings,
)

LOG_LEVELS: Final = {
    "error": logging.ERROR,
    "warn": logging.WARNING,
    "warning": logging.WARNING,
    "info": logging.INFO,
    "debug": logging.DEBUG,
}


class Insecure(ManorError):
    """The daemon would listen on the network without a cluster key or tokens."""

    exit_status = 6


def parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser("verwalter", description="Decide what runs where on the nodes of a cluster.")
    add = parser.add_argument
    add(
        "--config-dir",
        type=Path,
        default=Path("/etc/verwalter"),
        metavar="DIR",
        help="schedulers, releases, templates and settings (default: %(default)s)",
    )
    add(
        "--storage-dir",
        type=Path,
        default=Path("/var/lib/verwalter"),
        metavar="DIR",
        help="where schedules, election state and history are stored (default: %(default)s)",
    )
    add(
        "--log-dir",
        type=Path,
        default=Path("/var/log/verwalter"),
        metavar="DIR",
        help="where deployment, change and audit logs are written (default: %(default)s)",
    )
    add("--config", type=Path, metavar="FILE", help="settings file; by default verwalter.yaml of the config directory")
    add("--host", metavar="ADDR", help="listening address, TCP and UDP; 127.0.0.1 by default")
    add("--bind-localhost", action="store_true", help="also serve HTTP on 127.0.0.1")
    add("--port", type=int, metavar="N", help="TCP and UDP port, the same on all nodes (default: 8379)")
    add("--cluster", metavar="NAME", help="cluster name; packets from other clusters are dropped")
    add("--hostname", metavar="NAME", help="this node's name in the schedule; by default the host name")
    add("--name", metavar="NAME", help="this node's display name; by default the qualified host name")
    add("--override-machine-id", metavar="HEX32", help="node id to use instead of /etc/machine-id")
    add(
        "--cantal-url",
        default=f"http://127.0.0.1:{CANTAL_PORT}",
        metavar="URL",
        help="URL of the local cantal agent (default: %(default)s)",
    )
    add("--use-sudo", action="store_true", help="start verwalter-render through sudo")
    add("-n", "--dry-run", action="store_true", help="render without changing this machine")
    add(
        "--allow-minority-cluster",
        action="store_true",
        help="let the minority side of a network partition elect a leader too",
    )
    add("--no-candidate", action="store_true", help="vote and follow, never stand for election")
    add("--insecure", action="store_true", help="allow a non-loopback address without a cluster key or tokens")
    add("--check", action="store_true", help="validate all configuration files and exit")
    add(
        "--key-file",
        type=Path,
        default=CLUSTER_KEY_FILE,
        metavar="FILE",
        help="key that authenticates nodes (default: %(default)s)",
    )
    add("--tokens-file", type=Path, default=TOKENS_FILE, metavar="FILE", help="API tokens (default: %(default)s)")
    add("--log-level", choices=sorted(LOG_LEVELS), metavar="LEVEL", help="error, warn, info or debug")
    add(
        "--log-format",
        choices=("text", "json"),
        default="text",
        help="format of the log on stderr (default: %(default)s)",
    )
    add("--version", action="version", version=f"verwalter v{VERSION}")
    return parser.parse_args(argv)


def read_options(arguments: argparse.Namespace) -> Options:
    """Read the settings file and apply the flags over it. Raises ConfigError, BadMachineId, StartupError."""
    file = arguments.config or arguments.config_dir / "verwalter.yaml"
    settings = with_flags(read_settings(file, must_exist=arguments.config is not None), arguments)
    if not 0 < settings.port < 65536:
        raise StartupError(f"--port {settings.port}: expected a number from 1 to 65535")
    hostname = settings.hostname or socket.gethostname()
    return Options(
        identity=Identity(
            id=machine_id(arguments.override_machine_id),
            hostname=hostname,
            name=settings.name or full_name(hostname),
            cluster=settings.cluster,
            host=settings.host,
            port=settings.port,
        ),
        settings=settings,
        settings_file=file,
        settings_must_exist=arguments.config is not None,
        config_dir=arguments.config_dir,
        storage_dir=arguments.storage_dir,
        log_dir=arguments.log_dir,
        cantal_url=arguments.cantal_url.rstrip("/"),
        bind_localhost=arguments.bind_localhost,
        dry_run=arguments.dry_run,
        insecure=arguments.insecure,
        key_file=arguments.key_file,
        tokens_file=arguments.tokens_file,
    )


def with_flags(settings: Settings, arguments: argparse.Namespace) -> Settings:
    """Return the settings with every flag that was given."""
    given = {
        name: getattr(arguments, name)
        for name in ("host", "port", "hostname", "name", "cluster")
        if getattr(arguments, name) is not None
    }
    for name in ("use_sudo", "allow_minority_cluster"):
        if getattr(arguments, name):
            given[name] = True
    if arguments.no_candidate:
        given["candidate"] = False
    return msgspec.structs.replace(settings, **given)


def refuse_insecure(options: Options, secrets: Secrets) -> str | None:
    """Raise Insecure for a public address without cluster key or tokens; with `--insecure`, return a warning."""
    host = options.identity.host
    if _only_this_machine(host):
        return None
    missing = []
    if secrets.cluster_keys is None:
        missing.append(f"a cluster key (`verwalter-ctl key generate --file {options.key_file}`)")
    if secrets.tokens is None:
        missing.append(f"tokens (`verwalter-ctl token create NAME --role admin --file {options.tokens_file}`)")
    if missing and not options.insecure:
        raise Insecure(
            f"listening on {host}, where others can reach it, needs {' and '.join(missing)}; or `--insecure`"
        )
    return f"listening on {host} without {' and '.join(missing)}" if missing else None


def _only_this_machine(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


class _JsonFormatter(logging.Formatter):
    """Formats a record as one line of JSON. A traceback becomes part of the message."""

    def format(self, record: logging.LogRecord) -> str:
        message = super().format(record)
        fields = {"at": self.formatTime(record), "level": record.levelname, "module": record.name, "message": message}
        return json.dumps(fields, ensure_ascii=False)


def configure_logging(arguments: argparse.Namespace) -> None:
    """Set up logging. The level comes from the flag, else from MANOR_LOG, else it is `warn`."""
    name = arguments.log_level or os.environ.get("MANOR_LOG", "")
    handler = logging.StreamHandler(sys.stderr)
    if arguments.log_format == "json":
        handler.setFormatter(_JsonFormatter())
    else:
        handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s %(message)s"))
    logging.basicConfig(level=LOG_LEVELS.get(name.lower(), logging.WARNING), handlers=[handler])
