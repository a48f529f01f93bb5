"""Resolve and validate an instance's listening sockets: allowed ports and distinct descriptors."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from manor.host.lithos_files.container import SYSTEMD_VARIABLES, ContainerConfig, TcpPort, TcpPortVariable
from manor.host.lithos_files.field_types import contains, shown
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.lithos.validation.results import Address, ConfigIssue, Port, container, processes
from manor.lithos.validation.variables import AT_SIGN, references

FIRST_ACTIVATED_FD: Final = 3


def ports(
    config: ContainerConfig, limits: SandboxConfig, values: Mapping[str, str], fill_in: Callable[[str], str], entry: str
) -> tuple[tuple[Port, ...], list[ConfigIssue]]:
    """Return all ports sorted by descriptor. Invalid variables are skipped; `variables.py` reports them."""
    found: list[Port] = []
    findings: list[ConfigIssue] = []
    for key, options in config.tcp_ports.items():
        number = fill_in(key).strip()
        if not is_port(number):
            if "@{" not in number or AT_SIGN in references(key):
                findings.append(container(("tcp_ports", key), f"`{number}` is not a port; write a number 1..65535"))
        else:
            findings += _allowed(int(number), limits, container(("tcp_ports", key), ""))
            findings += _new_port(found, int(number), ("tcp_ports", key))
            found.append(_declared(int(number), options))
    for offset, name in enumerate(config.socket_activated):
        number = values.get(name, "")
        if is_port(number):
            findings += _new_port(found, int(number), ("variables", name))
            found.append(Port(address=Address("0.0.0.0", int(number)), fd=FIRST_ACTIVATED_FD + offset))
    for name, value in values.items():
        if isinstance(config.variables.get(name), TcpPortVariable) and is_port(value):
            findings += _allowed(int(value), limits, processes((entry, "variables", name), ""))
    return tuple(sorted(found, key=lambda port: port.fd)), [*dict.fromkeys(findings)]


def is_port(text: str) -> bool:
    return text.isascii() and text.isdecimal() and len(text) <= 5 and 1 <= int(text) <= 65535


def _declared(number: int, options: TcpPort) -> Port:
    return Port(
        address=Address(str(ipaddress.ip_address(options.host)), number),
        fd=options.fd,
        backlog=options.listen_backlog,
        reuse_port=options.reuse_port,
        non_block=options.set_non_block,
    )


def _allowed(number: int, limits: SandboxConfig, place: ConfigIssue) -> Iterator[ConfigIssue]:
    if not contains(limits.allow_tcp_ports, number):
        allowed = shown(limits.allow_tcp_ports)
        yield ConfigIssue(place.file, place.path, f"port {number} is not in the sandbox's `allow-tcp-ports`: {allowed}")


def _new_port(found: list[Port], number: int, path: tuple[str, ...]) -> Iterator[ConfigIssue]:
    if any(port.address.port == number for port in found):
        yield container(path, f"port {number} is given twice; one item per port")


def descriptor_findings(config: ContainerConfig) -> Iterator[ConfigIssue]:
    """Check descriptor numbers, which do not depend on variable values."""
    activated = config.socket_activated
    used: dict[int, str] = {}
    for key, options in config.tcp_ports.items():
        path = ("tcp_ports", key, "fd")
        if options.fd in used:
            yield container(path, f"fd {options.fd} is used by port {used[options.fd]} already; give each its own")
        elif 0 <= options.fd - FIRST_ACTIVATED_FD < len(activated):
            name = activated[options.fd - FIRST_ACTIVATED_FD]
            yield container(path, f"fd {options.fd} is the one of variable `{name}` by its `activation: systemd`")
        if options.fd >= config.fileno_limit:
            yield container(path, f"fd {options.fd} is not below `fileno-limit` {config.fileno_limit}")
        used[options.fd] = key
    for name in SYSTEMD_VARIABLES if activated else ():
        for option in ("environ", "secret_environ"):
            if name in getattr(config, option):
                yield container((option, name), f"`{name}` is set by `activation: systemd`; leave it out here")
