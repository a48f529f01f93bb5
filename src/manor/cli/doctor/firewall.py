"""Firewall checks for routed containers: Docker, ufw, firewalld, plain iptables or nftables, and cloud firewalls.

These checks only read; each finding names the rule to add.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from manor.config.findings import Finding, Severity
from manor.host.lithos_files.service_map_file import read_service_map
from manor.lithos import process_config as lithos
from manor.lithos.network.forward_rules import iptables_obstacles, list_tables, nftables_obstacles
from manor.lithos.network.links import is_forwarding
from manor.lithos.network.peer_checks import NODE_PORTS_NEEDED, find_peer_faults
from manor.lithos.network.ruleset import TABLE


def firewall(master: Path = lithos.DEFAULT_MASTER_CONFIG) -> Iterator[Finding]:
    """Check a node that runs routed containers or services, or whose default sandbox may."""
    try:
        config = lithos.read_master(master).value
    except lithos.ConfigError:
        return  # not a node
    tables = list_tables()
    if TABLE not in tables and not lithos.Places.of(config, master).default_sandbox.exists():
        return
    if os.geteuid() != 0:
        yield Finding(Severity.WARNING, "only root can read it", "firewall", "run `sudo manor doctor`")
        return
    opens_later = config.open_firewall and TABLE not in tables  # lithos adds its rules with the first service
    problems = [*(() if opens_later else iptables_obstacles()), *nftables_obstacles()]
    if TABLE in tables:
        if not is_forwarding():
            problems.append("IP forwarding is off; run `sysctl net.ipv4.ip_forward=1`, and check /etc/sysctl.d")
        with contextlib.suppress(OSError, ValueError):  # lithos logs an invalid map
            services = read_service_map(Path(config.services_file))
            faults = asyncio.run(find_peer_faults(config, services)).values()
            problems += [f"{fault.text}; {NODE_PORTS_NEEDED}" for fault in faults]
    for text in dict.fromkeys(problems):
        yield Finding(Severity.ERROR if TABLE in tables else Severity.WARNING, text, "firewall")
    if not problems:
        yield Finding(Severity.PASSED, "forwards the traffic of containers", "firewall")
