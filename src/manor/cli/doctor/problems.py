"""Report the cluster's problems (`/v1/problems`). A critical one fails the check, as it fails `manor status`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from manor.cli.doctor.finding import Finding, Outage, Verdict
from manor.client.problems import fetch_problems, format_remedy
from manor.config.errors import ManorError, visible
from manor.http.client import NoConnection
from manor.provision.clusters import Cluster
from manor.provision.remote import Remote


def check_problems(cluster: Cluster, remotes: Sequence[Remote]) -> Iterator[Finding]:
    if {host.login for host in cluster.file.hosts}.isdisjoint(remote.login for remote in remotes):
        return  # machines that are not nodes yet
    try:
        problems = fetch_problems(cluster.any_agent()).problems
    except NoConnection as error:
        remedy = "check `systemctl status verwalter`, and that `sshd -T` allows TCP forwarding"
        yield Outage("cluster", f"health is unknown: {error}; {remedy}")
        return
    except ManorError as error:
        yield Outage("cluster", f"health is unknown: {error}")
        return
    for problem in problems:
        text = visible(f"{problem.message}. {format_remedy(problem, cluster.name)}")
        if problem.severity == "critical":
            yield Outage(f"cluster: {problem.kind}", text)
        else:
            yield Finding(f"cluster: {problem.kind}", Verdict.WARNING, text)
    if not problems:
        yield Finding("cluster", Verdict.GOOD, "no problems")
