"""The runtime config of an OCI or Docker image: entrypoint, user, environment, health check, ports and volumes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec


class Healthcheck(msgspec.Struct, frozen=True, rename="pascal", omit_defaults=True):
    """Docker's HEALTHCHECK. Times are in nanoseconds; zero means the default."""

    test: list[str] | None = None
    interval: int = 0
    timeout: int = 0
    start_period: int = 0
    retries: int = 0
    start_interval: int = 0

    @property
    def interval_s(self) -> float:
        return self.interval / 1e9 or 30.0

    @property
    def timeout_s(self) -> float:
        return self.timeout / 1e9 or 30.0

    @property
    def start_period_s(self) -> float:
        return self.start_period / 1e9

    @property
    def start_interval_s(self) -> float:
        return self.start_interval / 1e9 or 5.0

    @property
    def failures(self) -> int:
        """How many failures in a row make a container unhealthy."""
        return self.retries or 3


class RuntimeConfig(msgspec.Struct, frozen=True, rename="pascal", omit_defaults=True):
    """How an image is meant to be run: the `config` object of its configuration. Builders write null for any field."""

    entrypoint: list[str] | None = None
    cmd: list[str] | None = None
    env: list[str] | None = None
    user: str | None = None
    working_dir: str | None = None
    stop_signal: str | None = None
    exposed_ports: dict[str, Any] | None = None
    volumes: dict[str, Any] | None = None
    labels: dict[str, str | None] | None = None
    shell: list[str] | None = None
    healthcheck: Healthcheck | None = None

    @property
    def variables(self) -> dict[str, str]:
        return dict(entry.split("=", 1) for entry in self.env or () if entry.find("=") > 0)

    def command(self, arguments: Sequence[str] = ()) -> list[str]:
        """Return the entrypoint followed by `arguments`, or by the default ones."""
        entrypoint = [] if self.entrypoint == [""] else self.entrypoint or []
        return [*entrypoint, *(arguments or self.cmd or ())]
