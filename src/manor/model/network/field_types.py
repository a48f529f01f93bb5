"""The types of host names and ports in a declaration."""

from __future__ import annotations

from typing import Annotated

from manor.config.units import Check, Pattern
from manor.model.network.service_map import HOST_NAME, parse_service_port


def _port_problem(text: str) -> str | None:
    try:
        parse_service_port(text)
    except ValueError as error:
        return str(error)
    return None


ListenPort = Annotated[str, Check(_port_problem)]
HostName = Annotated[str, Pattern(HOST_NAME, "write a host name of letters, digits, `_`, `.` and `-`")]
