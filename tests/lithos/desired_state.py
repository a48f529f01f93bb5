"""Builders of configs and instances for supervisor and validation tests."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from manor.host.lithos_files.container import ContainerConfig
from manor.host.lithos_files.field_types import InstanceName, Span
from manor.host.lithos_files.processes import ProcessEntry
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.lithos.validation.resolve import resolve_instance
from manor.lithos.validation.results import ConfigIssue, DesiredState, Instance

IMAGE = Path("/images/first")


def limits(**options: Any) -> SandboxConfig:
    defaults: dict[str, Any] = {
        "allow_users": (Span(1, 100),),
        "allow_groups": (Span(0, 100),),
        "allow_tcp_ports": (Span(8000, 8099),),
        "default_user": 1,
    }
    return SandboxConfig(**{**defaults, **options})


def container(**options: Any) -> ContainerConfig:
    return ContainerConfig(**{"executable": "/bin/x", **options})


def entry(**options: Any) -> ProcessEntry:
    return ProcessEntry(**{"image": "first", "config": "/config/web.yaml", **options})


def settled(
    name: str = "shop/web.0",
    *,
    of: ProcessEntry | None = None,
    sandbox: SandboxConfig | None = None,
    **options: Any,
) -> tuple[Instance | None, list[ConfigIssue]]:
    return resolve_instance(InstanceName.parse(name), of or entry(), sandbox or limits(), container(**options), IMAGE)


def instance(name: str = "shop/web.0", *, of: ProcessEntry | None = None, **options: Any) -> Instance:
    made, findings = settled(name, of=of, **options)
    assert made is not None, findings
    return made


def errors(findings: list[ConfigIssue]) -> list[str]:
    return [finding.text for finding in findings if not finding.warning]


def wanted(*instances: Instance, **options: Any) -> DesiredState:
    return DesiredState(instances={str(one.name): one for one in instances}, **options)
