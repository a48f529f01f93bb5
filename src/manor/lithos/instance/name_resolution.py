"""Generate a container's /etc/hosts and /etc/resolv.conf. `network/hosts_file.py` adds service names later."""

from __future__ import annotations

import ipaddress
import os
import socket
from functools import partial
from pathlib import Path

from manor.host.kernel.files import closing_fd, read_whole, write_all
from manor.host.lithos_files.field_types import HOST_GATEWAY
from manor.host.lithos_files.master_config import MasterConfig
from manor.lithos.errors import StartRefused
from manor.lithos.instance.hostname import hostname_of
from manor.lithos.instance.plan import HOSTS, RESOLV_CONF
from manor.lithos.network.routing import gateway_address
from manor.lithos.validation.image import is_regular_in_image
from manor.lithos.validation.report import RESOLVED_CONF, only_loopback
from manor.lithos.validation.results import Instance


def write_name_resolution(instance: Instance, files: Path, master: MasterConfig | None = None) -> tuple[str, ...]:
    """Write each file that can be mounted into `files`. Returns their paths in the container."""
    covered = []
    hosts = partial(_hosts, master=master or MasterConfig())
    for path, generate in ((HOSTS, hosts), (RESOLV_CONF, _resolv_conf)):
        if instance.limits.own_ids or is_regular_in_image(instance.image, path):
            flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
            with closing_fd(os.open(f"{files}/{os.path.basename(path)}", flags, 0o644)) as fd:
                os.fchmod(fd, 0o644)
                write_all(fd, generate(instance))
            covered.append(path)
    return tuple(covered)


def _host_gateway(instance: Instance, master: MasterConfig) -> str:
    if instance.limits.network == "bridged":
        return str(ipaddress.IPv4Network(master.bridge_addresses)[1])
    return gateway_address(master) if instance.limits.network == "routed" else "127.0.0.1"


def _hosts(instance: Instance, master: MasterConfig) -> bytes:
    sandbox = instance.limits
    first = "".join(
        f"{_host_gateway(instance, master) if address == HOST_GATEWAY else address} {name}\n"
        for name, addresses in instance.container.extra_hosts.items()
        for address in ([addresses] if isinstance(addresses, str) else addresses)
    )
    hosts = first.encode() + _read(sandbox.hosts_file, "hosts-file")
    lines = [f"{address} {name}" for name, address in sorted(sandbox.additional_hosts.items())]
    names = [name] if (name := hostname_of(instance)) else []  # a routed container gets its own address later
    if sandbox.own_ids:  # Erlang, Java and Apache look up their own host name
        names += [socket.gethostname(), socket.gethostname().partition(".")[0]]
    lines += [f"127.0.1.1 {name}" for name in dict.fromkeys(names) if name.encode() not in hosts.split()]
    return _appended(hosts, lines)


def _resolv_conf(instance: Instance) -> bytes:
    sandbox, config = instance.limits, instance.container
    source = sandbox.resolv_conf
    if sandbox.network != "host" and only_loopback(source) and RESOLVED_CONF.exists():
        source = str(RESOLVED_CONF)
    is_optional = sandbox.own_ids and source == RESOLV_CONF  # a machine need not have one
    text = b"" if is_optional and not os.path.exists(source) else _read(source, "resolv-conf")
    replaced = (b"nameserver",) * bool(config.dns) + (b"search", b"domain") * bool(config.dns_search)
    kept = b"".join(line for line in text.splitlines(keepends=True) if not line.lstrip().startswith(replaced))
    lines = [f"nameserver {address}" for address in config.dns]
    if config.dns_search:
        lines.append(f"search {' '.join(config.dns_search)}")
    return _appended(kept, lines)


def _appended(text: bytes, lines: list[str]) -> bytes:
    separator = b"\n" if lines and text and not text.endswith(b"\n") else b""
    return text + separator + "".join(f"{line}\n" for line in lines).encode()


def _read(source: str, option: str) -> bytes:
    try:
        return read_whole(source)
    except OSError as error:
        raise StartRefused(f"`{option}` {source}: {error.strerror}; name a file that can be read") from error
