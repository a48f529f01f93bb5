"""Checks of a cluster over SSH: each machine's own checks, connectivity, clock skew, versions and keys."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Final

from manor.cli.doctor.addresses import check_encryption, lost_addresses, stale_endpoints
from manor.cli.doctor.problems import check_problems
from manor.cli.doctor.production import check_production
from manor.cli.doctor.self_test import SKIP_VARIABLE, check_members
from manor.cli.remote import connect_all
from manor.config.errors import ManorError
from manor.config.findings import Finding, Severity
from manor.deploy.provision.clusters import Cluster
from manor.deploy.provision.fault_tolerance import fault_tolerance
from manor.deploy.provision.preflight import CLOCK_WARNING_S, FACTS_SCRIPT, PORTS, Facts, parse_facts
from manor.deploy.provision.remote import Remote
from manor.host.shell import shell_script


def check_cluster(cluster: Cluster, remotes: Sequence[Remote]) -> Iterator[Finding]:
    for check in CLUSTER_CHECKS:
        yield from check(cluster, remotes)


def check_hosts(cluster: Cluster, remotes: Sequence[Remote]) -> Iterator[Finding]:
    """Check all hosts in parallel, then compare them."""
    connect_all(remotes)  # prompts one at a time; errors are reported below
    with ThreadPoolExecutor(max(1, len(remotes))) as pool:
        for findings in pool.map(lambda remote: list(_remote_findings(remote)), remotes):
            yield from findings
        facts = [node for node in pool.map(_gather_facts, remotes) if node is not None]
        saved = {host.login: host.address for host in cluster.file.hosts}  # may differ from the one ssh reaches
        facts = [replace(node, address=saved.get(node.login) or node.address) for node in facts]
        lost = lost_addresses(cluster, facts)
        yield from lost.values()
        yield from stale_endpoints(cluster, facts)
        targets = [node for node in facts if node.login not in lost]
        for findings in pool.map(lambda remote: list(check_connectivity(remote, targets)), remotes):
            yield from findings
    yield from compare_hosts(facts)


def check_size(cluster: Cluster, _remotes: Sequence[Remote]) -> Iterator[Finding]:
    """State what a cluster of this size survives. That is never a warning, because a small cluster is a choice."""
    limits = fault_tolerance(sum(bool(host.address) for host in cluster.file.hosts))
    if limits:
        yield Finding(Severity.PASSED, limits, "cluster size")


def _remote_findings(remote: Remote) -> Iterator[Finding]:
    """Run `manor doctor` on a host and return its problems."""
    try:
        output = remote.run(shell_script("doctor"), f"{SKIP_VARIABLE}=1")
    except ManorError as error:
        yield Finding(Severity.CRITICAL, str(error), remote.login)
        return
    rows = json.loads(output)
    if rows is None:
        yield Finding(Severity.ERROR, "manor is not installed there", remote.login, "run `manor setup`")
        return
    problems = [row for row in rows if row["verdict"] != "ok"]
    for row in problems:
        severity = Severity.ERROR if row["verdict"] == "lacking" else Severity.WARNING
        yield Finding(
            severity, row.get("message", row["text"]), f"{remote.login}: {row['what']}", row.get("remedy", "")
        )
    if not problems:
        yield Finding(Severity.PASSED, "all checks passed", remote.login)


def _gather_facts(remote: Remote) -> Facts | None:
    try:
        began = time.time()
        return parse_facts(remote.login, remote.run(FACTS_SCRIPT, ""), (began + time.time()) / 2)
    except ManorError:
        return None  # _remote_findings has reported it


def compare_hosts(looked: Sequence[Facts]) -> Iterator[Finding]:
    """Find clock skew, differing versions or keys, and duplicate host names or machine ids."""
    for node in looked:
        if abs(node.clock_off_s) > CLOCK_WARNING_S:
            text = f"clock skew of {node.clock_off_s:+.0f} s from this machine"
            yield Finding(Severity.WARNING, text, f"{node.login}: clock", "enable `systemd-timesyncd` or chrony")
        if node.has_old_python:
            text = f"manor still uses Python {node.package_python}, which {node.system} does not update"
            yield Finding(Severity.WARNING, text, f"{node.login}: package", "run `manor setup`")
    for what, values, remedy in (
        ("versions", {node.login: node.package for node in looked}, "run `manor setup` to install one version"),
        ("cluster keys", {node.login: node.key for node in looked}, "run `manor setup` to install one key"),
    ):
        if len(set(values.values())) > 1:
            listed = ", ".join(f"{login} {value or 'none'}" for login, value in values.items())
            yield Finding(Severity.ERROR, f"differ: {listed}", what, remedy)
    for what in ("name", "machine_id"):
        seen: dict[str, str] = {}
        for node in looked:
            first_login = seen.setdefault(getattr(node, what), node.login)
            if first_login != node.login:
                text = f"the same as on {first_login}: {getattr(node, what)}"
                yield Finding(
                    Severity.ERROR, text, f"{node.login}: {what.replace('_', ' ')}", "every machine needs its own"
                )


def check_connectivity(remote: Remote, looked: Sequence[Facts]) -> Iterator[Finding]:
    """Yield a finding for each agent of another node that this machine cannot reach."""
    targets = [f"{node.address}/{port}" for node in looked if node.login != remote.login for port in PORTS]
    try:
        closed = remote.run(shell_script("closed_ports"), *targets).split()
    except ManorError:
        return
    for target in closed:
        address, _, port = target.partition("/")
        text = f"cannot reach {PORTS[int(port)]} at {address}:{port} over TCP"
        yield Finding(Severity.ERROR, text, f"{remote.login}: network")


CLUSTER_CHECKS: Final[tuple[Callable[[Cluster, Sequence[Remote]], Iterator[Finding]], ...]] = (
    check_hosts,
    check_members,
    check_size,
    check_encryption,
    check_problems,
    check_production,
)
