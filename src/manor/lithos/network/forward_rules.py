"""Read the node's firewall to name the rule that containers lack. Blocking.

A packet must be accepted by every table, and lithos adds its rules only to iptables.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from manor.lithos.network import nftables
from manor.lithos.network.host_firewall import PROGRAMS, filter_table
from manor.lithos.network.ruleset import LINK_PREFIX, TABLE

LINKS: Final = f"{LINK_PREFIX}+"


def list_tables() -> list[str]:
    return re.findall(r"(?m)^table (.+)$", _list("tables"))


def _list(what: str) -> str:
    """Return the output of `nft list`; empty if nft is not installed or fails."""
    try:
        return nftables.run(f"list {what}")
    except OSError:
        return ""


def iptables_obstacles() -> Iterator[str]:
    """Yield what drops the traffic of containers in iptables, with the command that lets it pass."""
    for program in PROGRAMS:
        rules = filter_table(program)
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


def nftables_obstacles() -> Iterator[str]:
    """Yield what may drop the traffic of containers in the other tables of nftables, with the command."""
    for table in list_tables():
        if table == TABLE or not table.startswith(("ip ", "inet ")):
            continue
        text = _list(f"table {table}")
        missing = [match for match in ("iifname", "oifname") if not re.search(rf'{match} .*"{LINK_PREFIX}\*"', text)]
        if missing and table == "inet firewalld":
            command = f"firewall-cmd --permanent --zone=trusted --add-interface={LINKS} && firewall-cmd --reload"
            yield f"firewalld has no zone for containers and may block their outbound traffic; run `{command}`"
        for chain in re.findall(r"chain (\S+) \{[^}]*?hook forward [^;]*; policy drop;", text):
            if missing and (table, chain) != ("ip filter", "FORWARD"):  # that one belongs to iptables
                rules = "; ".join(f'insert rule {table} {chain} {match} "{LINK_PREFIX}*" accept' for match in missing)
                yield f"nftables drops the traffic of containers; run `nft '{rules}'`, and update /etc/nftables.conf"
