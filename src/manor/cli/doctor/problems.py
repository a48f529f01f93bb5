"""Report the cluster's problems (`/v1/problems`). A critical one fails the check, as it fails `manor status`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from manor.config.errors import ManorError, visible
from manor.config.findings import Finding, Severity
from manor.deploy.client.problems import fetch_problems, format_remedy
from manor.deploy.provision.clusters import Cluster
from manor.deploy.provision.remote import Remote
from manor.http.client import NoConnection


def check_problems(cluster: Cluster, remotes: Sequence[Remote]) -> Iterator[Finding]:
    if {host.login for host in cluster.file.hosts}.isdisjoint(remote.login for remote in remotes):
        return  # machines that are not nodes yet
    try:
        problems = fetch_problems(cluster.any_agent()).problems
    except NoConnection as error:
        remedy = "check `systemctl status verwalter`, and that `sshd -T` allows TCP forwarding"
        yield Finding(Severity.CRITICAL, f"health is unknown: {error}", "cluster", remedy)
        return
    except ManorError as error:
        yield Finding(Severity.CRITICAL, f"health is unknown: {error}", "cluster")
        return
    for problem in problems:
        severity = Severity.CRITICAL if problem.severity == "critical" else Severity.WARNING
        remedy = visible(format_remedy(problem, cluster.name))
        yield Finding(severity, visible(problem.message), f"cluster: {problem.kind}", remedy)
    if not problems:
        yield Finding(Severity.PASSED, "no problems", "cluster")
