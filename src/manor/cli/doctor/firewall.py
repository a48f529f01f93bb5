"""Firewall checks for routed containers: Docker, ufw, firewalld, plain iptables or nftables, and cloud firewalls.

A packet must be accepted by every table, and lithos adds its rules only to iptables. These checks only
read; each finding names the rule to add.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.cli.doctor.finding import Finding, Verdict
from manor.lithos import process_config as lithos
from manor.lithos.formats.service_map_file import read_service_map
from manor.lithos.network.links import is_forwarding
from manor.lithos.network.peer_checks import NODE_PORTS_NEEDED, find_peer_faults
from manor.lithos.network.ruleset import LINK_PREFIX, TABLE

COMMAND_TIMEOUT_S: Final = 30.0
LINKS: Final = f"{LINK_PREFIX}+"


def firewall(master: Path = lithos.DEFAULT_MASTER_CONFIG) -> Iterator[Finding]:
    """Check a node that runs routed containers or services, or whose default sandbox may."""
    try:
        config = lithos.read_master(master).value
    except lithos.ConfigError:
        return  # not a node
    tables = re.findall(r"(?m)^table (.+)$", _output("nft", "list", "tables"))
    if TABLE not in tables and not lithos.Places.of(config, master).default_sandbox.exists():
        return
    if os.geteuid() != 0:
        yield Finding("firewall", Verdict.WARNING, "only root can read it; run `sudo manor doctor`")
        return
    opens_later = config.open_firewall and TABLE not in tables  # lithos adds its rules with the first service
    problems = [*(() if opens_later else _iptables_problems()), *_nftables_problems(tables)]
    if TABLE in tables:
        if not is_forwarding():
            problems.append("IP forwarding is off; run `sysctl net.ipv4.ip_forward=1`, and check /etc/sysctl.d")
        with contextlib.suppress(OSError, ValueError):  # lithos logs an invalid map
            services = read_service_map(Path(config.services_file))
            faults = asyncio.run(find_peer_faults(config, services)).values()
            problems += [f"{fault.text}; {NODE_PORTS_NEEDED}" for fault in faults]
    for text in dict.fromkeys(problems):
        yield Finding("firewall", Verdict.LACKING if TABLE in tables else Verdict.WARNING, text)
    if not problems:
        yield Finding("firewall", Verdict.GOOD, "forwards the traffic of containers")


def _output(*command: str) -> str:
    """Return a command's output; empty if it is not installed or fails."""
    try:
        return subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S).stdout
    except (OSError, subprocess.TimeoutExpired):
        return ""


def _iptables_problems() -> Iterator[str]:
    for program in ("iptables", "iptables-legacy"):
        rules = _output(f"{program}-save").partition("*filter\n")[2].partition("\nCOMMIT")[0]
        policy = "DROP" if ":FORWARD DROP" in rules else "ACCEPT"
        blocked = [flag for flag in ("-i", "-o") if (_verdict(rules, "FORWARD", flag) or policy) != "ACCEPT"]
        if not blocked:
            continue
        if "-j ufw-user-forward" in rules:
            name = "ufw"
            note = ""
            commands = [f"ufw route allow {'in' if flag == '-i' else 'out'} on {LINKS}" for flag in blocked]
        else:
            name, chain = ("Docker", "DOCKER-USER") if "-j DOCKER-USER" in rules else (program, "FORWARD")
            commands = [f"{program} -I {chain} {flag} {LINKS} -j ACCEPT" for flag in blocked]
            note = ", also at boot"
        yield f"{name} drops the traffic of containers; run `{' && '.join(commands)}`{note}"
        return  # both programs may show the same rules


def _verdict(rules: str, chain: str, flag: str) -> str | None:
    """Follow a new connection from (`-i`) or to (`-o`) a container through a chain, skipping narrower rules."""
    pattern = (
        rf'(?m)^-A {re.escape(chain)}(?: {flag} {re.escape(LINKS)})?(?: -m comment --comment (?:".*"|\S+))? -j (\S+)'
    )
    for target in re.findall(pattern, rules):
        if target == "RETURN":
            break
        verdict = target if target in ("ACCEPT", "DROP", "REJECT") else _verdict(rules, target, flag)
        if verdict:
            return verdict
    return None


def _nftables_problems(tables: list[str]) -> Iterator[str]:
    for table in tables:
        if table == TABLE or not table.startswith(("ip ", "inet ")):
            continue
        text = _output("nft", "--terse", "list", "table", *table.split())
        missing = [match for match in ("iifname", "oifname") if not re.search(rf'{match} .*"{LINK_PREFIX}\*"', text)]
        if missing and table == "inet firewalld":
            command = f"firewall-cmd --permanent --zone=trusted --add-interface={LINKS} && firewall-cmd --reload"
            yield f"firewalld has no zone for containers and may block their outbound traffic; run `{command}`"
        for chain in re.findall(r"chain (\S+) \{[^}]*?hook forward [^;]*; policy drop;", text):
            if missing and (table, chain) != ("ip filter", "FORWARD"):  # that one belongs to iptables
                rules = "; ".join(f'insert rule {table} {chain} {match} "{LINK_PREFIX}*" accept' for match in missing)
                yield f"nftables drops the traffic of containers; run `nft '{rules}'`, and update /etc/nftables.conf"
