"""Read the node's firewall to find the published ports that it closes to an outside IPv4 client.

A rule that is not understood may or may not match, so a connection can have several possible verdicts. Each question
takes its own safe side: a port is reported as closed only if every verdict refuses, and counts as open on purpose only
if no doubtful rule is needed for that, and none may deny it by its number.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection, Iterator, Sequence
from fnmatch import fnmatch
from typing import Final, NamedTuple

from manor.host.kernel import netlink
from manor.lithos.network import host_firewall, nftables
from manor.lithos.network.ruleset import LINK_PREFIX
from manor.model.network.status import ClosedPort

_REFUSALS: Final = ("DROP", "REJECT")
_PORT_OPTIONS: Final = ("--dport", "--dports")
_RATE_OPTIONS: Final = ("--hitcount", "--connlimit-above", "--hashlimit-above")
_UFW_POLICY_CHAIN: Final = "ufw-skip-to-policy-input"  # ufw itself sends SMB and DHCP there, to keep its log short
_MULTICAST_OR_LOOPBACK: Final = re.compile(r"(127|22[4-9]|23[0-9])\.")


class Connection(NamedTuple):
    """An inbound connection to a port, and the links on which it may arrive.

    A stranger's matches no rule for certain sources or for another link.
    """

    port: int
    protocol: str
    links: Collection[str]
    is_from_stranger: bool = False

    def __str__(self) -> str:
        return f"{self.port}/{self.protocol}"


class _Verdict(NamedTuple):
    target: str
    rule: str
    names_port: bool = False
    is_certain: bool = True


def find_closed_ports(ports: Sequence[tuple[str, int]]) -> list[ClosedPort]:
    """Return those of `ports`, each a protocol and a number, that the firewall closes. Blocks."""
    return _find_closed(ports, to_strangers=False)


def find_unallowed_ports(ports: Sequence[tuple[str, int]]) -> list[ClosedPort]:
    """Return those of `ports` that the administrator's rules, without lithos', do not open to everybody. Blocks."""
    return _find_closed(ports, to_strangers=True)


def _find_closed(ports: Sequence[tuple[str, int]], *, to_strangers: bool) -> list[ClosedPort]:
    if not ports:
        return []
    routes = [
        (route, link) for route, link in netlink.route_links() if link != "lo" and not link.startswith(LINK_PREFIX)
    ]
    links = {link for route, link in routes if route.prefixlen == 0} or {link for _, link in routes}
    connections = [Connection(port, protocol, links, to_strangers) for protocol, port in ports]
    found = []
    for program in host_firewall.PROGRAMS:
        saved = host_firewall.filter_table(program)
        if to_strangers:
            saved = host_firewall.without_own_rules(saved)
        found += [closed_by_iptables(program, saved, connection) for connection in connections]
    with contextlib.suppress(OSError):  # the firewall is being reloaded
        for table, text in _dropping_tables():
            found += [closed_by_nftables(table, text, connection) for connection in connections]
    deliberate_first = sorted(filter(None, found), key=lambda closed: not closed.is_deliberate)
    first = {closed.port: closed for closed in reversed(deliberate_first)}
    return [first[port] for port in sorted(first)]


def closed_by_iptables(program: str, saved: str, connection: Connection) -> ClosedPort | None:
    verdict = _find_refusal(saved, connection)
    if verdict is None:
        return None
    if "-j ufw-user-input" in saved:
        cause, remedy = "ufw does not allow it", f"run `ufw allow {connection}`"
        deny_command = f"ufw deny {connection}"
    else:
        cause = f"{program} has `{verdict.rule}`"
        insert = f"{program} -I INPUT -p {connection.protocol} --dport {connection.port}"
        remedy = f"run `{insert} -j ACCEPT`, also at boot"
        deny_command = f"{insert} -j DROP"
    sources = re.findall(r"(?m)^-A (?:INPUT|ufw-user-input) -[si] (\S+) (?:-m comment .*)?-j ACCEPT$", saved)
    open_to = None if verdict.names_port else _networks_among(sources)
    return ClosedPort(
        port=str(connection),
        cause=cause,
        remedy=remedy,
        is_deliberate=verdict.names_port,
        open_to=open_to,
        deny_command=deny_command,
    )


def _networks_among(sources: Sequence[str]) -> str | None:
    """Join the sources that are outside networks, or return None.

    Single hosts, which are usually the other nodes, and the node's inner links are left out.
    """
    inner = ("lo", "127.", LINK_PREFIX, "manor0", "docker")
    networks = [source for source in sources if not source.endswith("/32") and not source.startswith(inner)]
    return ", ".join(networks) or None


def _find_refusal(saved: str, connection: Connection) -> _Verdict | None:
    """Return the rule or policy that closes the port, or None. One that names the port is preferred."""
    verdicts = list(_possible_verdicts(saved, "INPUT", connection))
    if not verdicts or not verdicts[-1].is_certain:
        verdicts.append(_Verdict("DROP" if ":INPUT DROP" in saved else "ACCEPT", "-P INPUT DROP"))
    refusals = [verdict for verdict in verdicts if verdict.target in _REFUSALS]
    if refusals != verdicts and not connection.is_from_stranger:
        return None
    return next((verdict for verdict in refusals if verdict.names_port or verdict.is_certain), None)


def _possible_verdicts(saved: str, chain: str, connection: Connection) -> Iterator[_Verdict]:
    """Yield the verdicts that a chain may give, up to the first that is certain."""
    may_have_returned = False
    for rule in host_firewall.rules_of(saved, chain):
        plain = re.sub(r' --comment ("(\\.|[^"\\])*"|\S+)', "", rule)
        if (parts := re.match(r"\S+(.*?) -[jg] (\S+)", plain)) is None:
            continue
        options = re.findall(r" (! )?(-\S+)((?: [^-!\s]\S*)*)", parts[1])
        target = parts[2]
        has_port = any(option in _PORT_OPTIONS and not negated for negated, option, _ in options)
        names_port = has_port and target != _UFW_POLICY_CHAIN
        matches = {
            _matches_negated(option, value.strip(), connection)
            if negated
            else _matches(option, value.strip(), connection, names_port)
            for negated, option, value in options
        }
        if False in matches:
            continue
        if target == "RETURN" and None not in matches:
            return
        may_have_returned |= target == "RETURN"
        is_final = target in ("ACCEPT", *_REFUSALS)
        for verdict in [_Verdict(target, f"-A {plain}")] if is_final else _possible_verdicts(saved, target, connection):
            ends_chain = verdict.is_certain and None not in matches
            yield verdict._replace(
                names_port=names_port or verdict.names_port, is_certain=ends_chain and not may_have_returned
            )
            if ends_chain:
                return


def _matches_negated(option: str, value: str, connection: Connection) -> bool | None:
    matches = _matches(option, value, connection, names_port=True)
    return None if matches is None else not matches


def _matches(option: str, value: str, connection: Connection, names_port: bool) -> bool | None:
    """Return whether an iptables option matches the connection; None if that depends on the client.

    A port that is opened by number to some clients counts as open, except to a stranger.
    """
    if option in _PORT_OPTIONS:
        return _has_port(value, connection.port)
    if option in _RATE_OPTIONS:
        return False
    match option:
        case "-m":
            return True
        case "-p":
            return value == connection.protocol
        case "--state" | "--ctstate":
            return "NEW" in value.split(",")
        case "--tcp-flags":
            examined, _, required = value.partition(" ")
            return required == ("SYN" if "SYN" in examined else "NONE")
        case "--dst-type":
            return "LOCAL" in value.split(",")
        case "-d" if _MULTICAST_OR_LOOPBACK.match(value):
            return False
        case "-i" if named := [link for link in connection.links if fnmatch(link, value.replace("+", "*"))]:
            return len(named) == len(connection.links) or None
        case "-i" | "-s" if connection.is_from_stranger or not names_port:
            return False
    return None


def _has_port(text: str, port: int) -> bool:
    return any(int(low) <= port <= int(high or low) for low, high in re.findall(r"(\d+)(?:[:-](\d+))?", text))


def _dropping_tables() -> Iterator[tuple[str, str]]:
    for table, chains in re.findall(r"(?ms)^table ((?:ip|inet) \S+) \{(.*?)^\}", nftables.run("list chains")):
        is_of_iptables = table == "ip filter" and "chain INPUT " in chains
        if not is_of_iptables and re.search(r"hook input [^;]*; policy drop;", chains):
            yield table, nftables.run(f"list table {table}")


def closed_by_nftables(table: str, text: str, connection: Connection) -> ClosedPort | None:
    """Return the port if a table whose input policy is `drop` closes it, else None.

    It is closed if no rule mentions it or accepts new traffic broadly. A stranger needs a rule that plainly accepts.
    """
    for rule in text.splitlines():
        links = re.findall(r'"(.*?)"', rule) if re.search(r'\biif(name)? [{"]', rule) else ["*"]
        is_from_outside = any(fnmatch(link, pattern) for link in connection.links for pattern in links)
        if connection.is_from_stranger and (not is_from_outside or re.search(r"[sd]addr |[@!<>]| drop| reject", rule)):
            continue
        if ports := rule.partition("dport ")[2].partition(" counter ")[0]:
            may_accept = _has_port(ports, connection.port) or bool(re.search("[@!<>]", ports))
        else:
            is_narrow = re.search(r"icmp|igmp|saddr [^!]|ct state (?!.*new)|policy |oif", rule)
            may_accept = bool(re.search(r"\baccept\b|vmap @", rule)) and is_from_outside and not is_narrow
        if may_accept:
            return None
    return ClosedPort(
        port=str(connection),
        cause=f"the nftables table `{table}` has the input policy `drop` and no rule that opens it to all",
        remedy=f"add `{connection.protocol} dport {connection.port} accept` to its input chain",
        open_to=_networks_among(re.findall(r'(?m)^\s*(?:iif(?:name)? "|ip saddr (?=\S+/))([^"\s]+)"? accept', text)),
    )
