"""The jobs and one-off containers that the nodes report."""

from __future__ import annotations

import re
import zlib
from collections.abc import Collection, Iterator, Mapping
from typing import Final

import msgspec

from manor.model.responses import NodeInfo
from manor.model.schedule import ENTRY_SUFFIX

_INFIX: Final = "-run-"


class RunInfo(msgspec.Struct, kw_only=True):
    """A running container that is no instance of a service."""

    name: str  # for `manor stop` and `manor kill`
    service: str
    node: str
    instance: str  # its name in lithos
    since: int
    is_job: bool  # the scheduler counts it as a run of a job


def run_name(service: str, number: int) -> str:
    return f"{service}{_INFIX}{number:08x}"


def list_runs(nodes: Mapping[str, NodeInfo], sandbox: str, services: Collection[str]) -> Iterator[RunInfo]:
    """Yield the running jobs and one-off containers of a sandbox, on the nodes that are not dead."""
    for host, node in sorted(nodes.items()):
        commands = node.report.commands if node.state != "dead" and node.report else None
        for instance, command in (commands or {}).items():
            if not instance.startswith(f"{sandbox}/"):
                continue
            entry = instance.partition("/cmd.")[2].rpartition(".")[0]
            daemon = re.sub(rf"{ENTRY_SUFFIX}\Z", "", entry)
            service = daemon if entry not in services and daemon in services else entry
            yield RunInfo(
                name=command.label or run_name(service, zlib.crc32(f"{host} {instance}".encode())),
                service=service,
                node=host,
                instance=instance,
                since=command.since,
                is_job=command.job is not None,
            )
