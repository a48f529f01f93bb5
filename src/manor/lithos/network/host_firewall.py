"""Let containers' traffic through iptables, whose default policy Docker and ufw set to DROP. Blocking.

A packet must be accepted by every table, so the table `ip manor` cannot do this; but it still decides what passes.
The rules are appended: they take the place of the policy, and an administrator's own rules come first.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from typing import Final

from manor.lithos.log import log
from manor.lithos.network.ruleset import LINK_PREFIX

TIMEOUT_S: Final = 30.0
PROGRAMS: Final = ("iptables", "iptables-legacy")
_ACCEPT: Final = "-m comment --comment manor -j ACCEPT"


def wanted_rules(saved: str, tunnel_port: int | None) -> Iterator[str]:
    """`CHAIN RULE` as `iptables-save` prints it. `saved`: that program's filter table."""
    links = f"{LINK_PREFIX}+"
    tunnel = [] if tunnel_port is None else [f"-p udp -m udp --dport {tunnel_port}"]
    for chain, matches in (("FORWARD", [f"-i {links}", f"-o {links}"]), ("INPUT", [f"-i {links}", *tunnel])):
        if f"-A {chain} -j {(ufw := f'ufw-after-{chain.lower()}')}\n" in saved:  # ufw logs and rejects after this one
            yield from (f"{ufw} {match} {_ACCEPT}" for match in matches)
        elif f":{chain} DROP" in saved:
            yield from (f"{chain} {match} {_ACCEPT}" for match in matches)


def open_firewall(tunnel_port: int | None) -> None:
    """Add the missing rules, and delete those that are no longer needed. Failures are logged."""
    for program in PROGRAMS:
        saved = _filter_table(program)
        _change(program, _own_rules(saved), list(wanted_rules(saved, tunnel_port)))


def close_firewall() -> None:
    for program in PROGRAMS:
        _change(program, _own_rules(_filter_table(program)), [])


def _own_rules(saved: str) -> list[str]:
    return re.findall(rf"(?m)^-A (.* {_ACCEPT})$", saved)


def _filter_table(program: str) -> str:
    """Empty if the program is not installed. Naming no table keeps the kernel from loading one."""
    try:
        saved = subprocess.run([f"{program}-save"], capture_output=True, timeout=TIMEOUT_S).stdout
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return saved.decode(errors="replace").partition("*filter\n")[2].partition("COMMIT\n")[0]


def _change(program: str, present: list[str], wanted: list[str]) -> None:
    commands = [f"-A {rule}" for rule in wanted if rule not in present]
    commands += [f"-D {rule}" for rule in present if rule not in wanted]
    for command in commands:
        try:
            subprocess.run([program, "--wait", *command.split()], capture_output=True, check=True, timeout=TIMEOUT_S)
        except (OSError, subprocess.SubprocessError) as error:
            log.error("cannot change the firewall: %s; run `manor doctor`", error)
            return
        log.info("Changed the firewall: %s %s", program, command)
